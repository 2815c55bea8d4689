"""Random streams identified by a name: the same on every machine, without global state."""

import hashlib
import operator
import threading

import numpy as np

from paropt_hpc._util.integers import whole_numbers

__all__ = ["philox"]

_shared = threading.local()


@whole_numbers
def philox(seed: int, purpose: str, *ids: int) -> np.random.Generator:
    """Return the generator of the stream named by (seed, purpose, ids).

    Streams of different names are independent; the same name gives the same stream on every
    platform, in every process, in any order of calls.

    Parameters
    ----------
    seed : int
        The user's seed, of any size and sign.
    purpose : str
        The use of the numbers, e.g. ``"shuffle"``.
    ids : int
        Distinguish streams of one purpose, e.g. rank and epoch.

    Returns
    -------
    numpy.random.Generator
        Uses Philox4x64 (J. K. Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC
        2011). Its 128-bit key is the BLAKE2b digest of the name.
    """
    key = int.from_bytes(_key(seed, purpose, ids), "little")
    return np.random.Generator(np.random.Philox(key=key))


def shared_philox(seed: int, purpose: str, *ids: int) -> np.random.Generator:
    """Return the stream of `philox` far sooner; the next call in this thread ends it."""
    if not hasattr(_shared, "generator"):
        _shared.generator = np.random.Generator(np.random.Philox(key=0))
        _shared.start = _shared.generator.bit_generator.state
    _shared.start["state"]["key"] = np.frombuffer(_key(seed, purpose, ids), "<u8")
    generator: np.random.Generator = _shared.generator
    generator.bit_generator.state = _shared.start
    return generator


def _key(seed: int, purpose: str, ids: tuple[int, ...]) -> bytes:
    if not isinstance(purpose, str):
        raise TypeError(f"purpose must be a string, got {type(purpose).__name__}")
    name = (operator.index(seed), purpose, *map(operator.index, ids))
    # ascii() of integers and a string is unambiguous and the same on every platform.
    return hashlib.blake2b(ascii(name).encode(), digest_size=16).digest()
