"""The random generators that a function can reach, of which other processes may have copies."""

import pickle
import random
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics.checks.dependencies import reachable

_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


def generators_of(sources: Any) -> list[Any]:
    """Return the generators in functions and their data, and the global ones of NumPy and torch."""
    generators = [one for one in reachable(sources) if type(one) in _GENERATORS]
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
def separate_noise(sources: Any, comm: Communicator) -> Iterator[None]:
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
