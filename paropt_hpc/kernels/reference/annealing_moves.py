"""The reference of ``csrc/search/moves.hpp``, with the same random numbers and results."""

from itertools import chain, count
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels.reference.population import _mix, streams, words

_Indices: TypeAlias = NDArray[np.uint32]

#: the numbers of the moves; the last of each kind changes many places
ORDER_MOVES, BIT_MOVES = range(9), range(9, 13)
_REVERSE, _SWAP, _INSERT, _SHIFT, _SCRAMBLE = ORDER_MOVES[::2]  # the odd ones are near moves
_FLIP, _EXCHANGE, _EXCHANGE_TWO, _FLIP_MANY = BIT_MOVES
_MAX_DRAWS = 32
_BATCH = 32  # random words that are computed at once


class _Random:
    def __init__(self, stream: NDArray[np.uint64]) -> None:
        batches = (words(stream, np.arange(j, j + _BATCH))[0].tolist() for j in count(0, _BATCH))
        self._words = chain.from_iterable(batches)

    def below(self, limit: int) -> int:
        return int(next(self._words) * limit >> 32)

    def length(self, most: int) -> int:
        low = 1 << self.below(most.bit_length())
        return low + self.below(min(low, most - low + 1))


def _scramble(x: _Indices, random: _Random) -> None:
    for _ in range(1 + random.length(len(x))):
        a, b = random.below(len(x)), random.below(len(x))
        x[a], x[b] = x[b], x[a]


def _reorder(x: _Indices, move: int, random: _Random) -> None:
    n = len(x)
    if move % 2:
        distance = random.length((n + 2) // 3)
        a = random.below(n - distance)
        b = a + distance
    else:
        a = random.below(n)
        a, b = sorted((a, (a + 1 + random.below(n - 1)) % n))
    kind, section = move - move % 2, x[a : b + 1]
    if kind == _REVERSE:
        section[:] = section[::-1]
    elif kind == _SWAP:
        x[a], x[b] = x[b], x[a]
    else:
        size = 1 if kind == _INSERT else min(b - a, 2 + random.below(3))
        forward = random.below(2)
        block = section[:size] if forward else section[-size:]
        if random.below(2):
            block[:] = block[::-1]
        section[:] = np.roll(section, -size if forward else size)


def _flip(x: _Indices, move: int, random: _Random) -> None:
    if move in (_FLIP, _FLIP_MANY):
        for _ in range(1 if move == _FLIP else 1 + random.length(len(x))):
            x[random.below(len(x))] ^= 1
        return
    places, value = (np.flatnonzero(x == 0), np.flatnonzero(x)), random.below(2)
    for _ in range(2 if move == _EXCHANGE else 3):
        if len(own := places[value]):
            x[own[random.below(len(own))]] = value == 0
        value ^= 1


def _enter(tags: _Indices, x: _Indices) -> bool:
    entries = np.arange(len(x), dtype=np.uint64) << np.uint64(32) | x
    hashed = int(_mix(_mix(entries).sum(dtype=np.uint64, keepdims=True))[0])
    slot, tag = hashed % len(tags), hashed >> 32 | 1
    is_new, tags[slot] = bool(tags[slot] != tag), tag
    return is_new


def propose_moves(
    x: _Indices, menu: _Indices, key: int, tags: _Indices, trials: _Indices, moves: _Indices
) -> None:
    """Fill `trials` with neighbors of x that `tags` lacks, and `moves` with their kinds."""
    _enter(tags, x)
    for i, stream in enumerate(streams(key, np.arange(len(trials)))[:, None]):
        random, trial = _Random(stream), trials[i]
        for _ in range(_MAX_DRAWS):
            trial[:] = x
            move = moves[i] = int(menu[random.below(len(menu))])
            if move < _SCRAMBLE:
                _reorder(trial, move, random)
            elif move == _SCRAMBLE:
                _scramble(trial, random)
            else:
                _flip(trial, move, random)
            if _enter(tags, trial):
                break
