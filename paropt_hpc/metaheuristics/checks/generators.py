"""The random generators that a function can reach, of which other processes may have copies."""

import pickle
import random
import sys
import zlib
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics.checks.reachable import reachable

_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


def generators_of(sources: Any) -> list[Any]:
    """Return the generators in functions and their data, and the global ones of NumPy and torch."""
    generators = [one for one in reachable(sources) if type(one) in _GENERATORS]
    torch = sys.modules.get("torch")
    return [*generators, np.random, *([torch.default_generator] if torch else [])]


def state_of(generator: Any) -> bytes:
    """Return the state of a generator."""
    getter = getattr(generator, "get_state", None) or getattr(generator, "getstate", None)
    state = getter() if getter else generator
    return pickle.dumps(state.tolist() if hasattr(state, "tolist") else state)


def reseed(generator: Any, seed: int) -> None:
    """Seed a generator in place, by a number below 2**64."""
    if (bits := getattr(generator, "_bit_generator", None)) is not None:
        bits.state = type(bits)(seed).state
    elif generator is np.random:
        generator.seed(divmod(seed, 2**32))
    else:
        getattr(generator, "manual_seed", generator.seed)(seed)


def separate_noise(sources: Any, comm: Communicator) -> None:
    """Reseed each generator of which a lower rank has a copy, by its state and rank; collective."""
    generators = [*generators_of(sources), random]
    states = [str(zlib.crc32(state_of(one))) for one in generators]
    taken = {*" ".join(comm.gather_texts(" ".join(states))[: comm.rank]).split()}
    for generator, state in zip(generators, states, strict=True):
        if state in taken:
            (seed,) = np.random.SeedSequence([int(state), comm.rank]).generate_state(1, np.uint64)
            reseed(generator, int(seed))
