"""The random generators that a function holds, of which other processes may have copies."""

import pickle
import random
import sys
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FunctionType
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator

_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


def held_by(sources: Sequence[Any]) -> list[Any]:
    """Return functions and their arguments with their own variables, but nothing within these."""
    held = [*sources]
    for one in sources:
        function = getattr(one, "func", one)  # of functools.partial
        if function is not one:
            held += [*getattr(one, "args", ()), *getattr(one, "keywords", {}).values()]
        held += getattr(getattr(function, "__self__", function), "__dict__", {}).values()
        if isinstance(function := getattr(function, "__func__", function), FunctionType):
            held += [*function.__globals__.values(), *(function.__defaults__ or ())]
            held += (function.__kwdefaults__ or {}).values()
            for cell in function.__closure__ or ():
                with suppress(ValueError):  # it is not assigned yet
                    held.append(cell.cell_contents)
    return held


def generators_of(sources: Sequence[Any]) -> list[Any]:
    """Return the generators `held_by` functions, and the global ones of NumPy and torch."""
    generators = {id(one): one for one in held_by(sources) if type(one) in _GENERATORS}.values()
    torch = sys.modules.get("torch")
    return [*generators, np.random, *([torch.default_generator] if torch else [])]


def _state(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.get_state() if hasattr(generator, "get_state") else generator.getstate()


def _restore(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        (generator.set_state if hasattr(generator, "set_state") else generator.setstate)(state)


def state_of(generator: Any) -> bytes:
    """Return the state of a generator, to compare it."""
    state = _state(generator)
    return pickle.dumps(state.tolist() if hasattr(state, "tolist") else state)


def reseed(generator: Any, seed: int) -> None:
    """Seed a generator in place, by a number below 2**64."""
    if (bits := getattr(generator, "_bit_generator", None)) is not None:
        bits.state = type(bits)(seed).state
    elif generator is np.random:
        generator.seed(divmod(seed, 2**32))
    else:
        getattr(generator, "manual_seed", generator.seed)(seed)


@contextmanager
def separate_noise(sources: Sequence[Any], comm: Communicator) -> Iterator[None]:
    """Reseed each generator of which a lower rank has a copy, by its state and rank; collective.

    One that the block does not use gets its state back: the script may rely on equal numbers.
    """
    generators = [*generators_of(sources), random]
    states = [str(zlib.crc32(state_of(one))) for one in generators]
    taken = {*" ".join(comm.gather_texts(" ".join(states))[: comm.rank]).split()}
    reseeded = []
    for generator, state in zip(generators, states, strict=True):
        if state in taken:
            (seed,) = np.random.SeedSequence([int(state), comm.rank]).generate_state(1, np.uint64)
            before = _state(generator)
            reseed(generator, int(seed))
            reseeded.append((generator, before, state_of(generator)))
    try:
        yield
    finally:
        for generator, before, after in reversed(reseeded):
            if state_of(generator) == after:
                _restore(generator, before)
