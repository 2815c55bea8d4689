"""The values of single ranks that another number of ranks would lose, or blend with each other.

A data-parallel training needs no advice: its ranks have one model, and differ only in generators,
sample orders, statistics and metrics. A simulation has a part of its result on each rank, which
only the user can divide again. What the saved run has changed tells the two apart.
"""

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from paropt_hpc.averaging.state import outline
from paropt_hpc.checkpointing.merge_states import Merger, union
from paropt_hpc.checkpointing.per_rank_values import TORCH_STATES, is_generator_state
from paropt_hpc.checkpointing.pytree import listed, parent_of
from paropt_hpc.checkpointing.restoring import Builder
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, below, described
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.runs.checkpoint import inherited_ranks

Starts = dict[str, str]  # the digest of each value with which a rank's run began

_MAX_SPREAD = 0.3  # of replicas around their mean, over the distance that they have come together
_MODULUS = 1 << 32  # of sums that stay exact in a float64 over any number of ranks
_ODD = np.uint64(0x9E3779B97F4A7C15)


def starts_of(leaves: Leaves) -> Starts:
    """Return what a checkpoint stores of the values that a run has begun with."""
    return {name: _digest(leaf) for name, leaf in leaves.items()}


def refusal(names: Iterable[str], saved: int, size: int, remedy: str) -> Exception:
    """Return the error that all ranks raise."""
    return on_every_rank(
        ConfigError(
            f"each of the {saved} rank(s) that have saved had its own {listed(names)}, which "
            f"{size} rank(s) would lose or blend; nothing is changed, so resume on {saved} "
            f"rank(s), or {remedy}"
        )
    )


class ReshardLosses:
    """Judges the states of the saved ranks, of which each rank reads a share; collective.

    For a saved rank, `read` returns its leaves, and `starts` what it began with if that is known.
    """

    def __init__(
        self,
        comm: Communicator,
        merger: Merger,
        read: Callable[[int], Leaves],
        new: Leaves,
        starts: Callable[[int], Starts | None] = lambda _: None,
    ) -> None:
        self._comm = comm
        self._merger = merger
        self._new = new
        with comm.raise_on_all_ranks():
            ranks = inherited_ranks(merger.saved, comm.rank, comm.size)[0]
            self._share = [(read(rank), starts(rank)) for rank in ranks]
            self._first_starts = starts(0)

    def constants(self) -> set[str]:
        """Return the floating-point arrays that have differed, but that no rank has changed."""
        names = set(self._merger.averaged(()))
        changed = {
            name
            for leaves, starts in self._share
            for name in names
            if (starts or {}).get(name) != _digest(leaves[name])
        }
        return names - union(self._comm, changed)

    def of_shards(self, tops: Iterable[str]) -> set[str]:
        """Return those of these values that hold a result, and not data or an order of samples."""
        tops = set(tops)
        with self._comm.raise_on_all_ranks():
            own = {
                top
                for leaves, starts in self._share
                for top in tops
                if any(_is_field(leaves[one]) for one in _changed(leaves, starts, top))
            }
        return self._not_given_again(union(self._comm, own))

    def of_a_simulation(self, reset: Iterable[str]) -> set[str]:
        """Return all that the ranks have changed apart, but generators and lists of losses."""
        merger, reset = self._merger, set(reset)
        unlike = merger.differing | merger.ragged if merger.saved > 1 else set()
        with self._comm.raise_on_all_ranks():
            own = {
                _outermost(name, reset) or name
                for leaves, starts in self._share
                for name in _changed(leaves, starts, "state")
                if (name in unlike or _outermost(name, reset)) and not _is_loss(leaves, name)
            }
        found = union(self._comm, own)
        return (found - reset) | self._not_given_again(found & reset)

    def begun_apart(self, names: Iterable[str], headers: Iterable[Mapping[str, Any]]) -> set[str]:
        """Return those arrays that the ranks have never had in common, nor given an `Averager`."""
        shapes = {form.shape for header in headers for form in outline(header).specs.values()}
        names = {name for name in names if self._merger.leaves[name].shape not in shapes}
        if (first := self._first_starts) is None:
            own = names & self._merger.varying
        else:
            starts = [one or {} for _, one in self._share]
            own = {name for name in names for one in starts if one.get(name) != first.get(name)}
        return union(self._comm, own)

    def has_common_model(self) -> bool:
        """Return whether the ranks have changed a floating-point array in the same way."""
        merger = self._merger
        unlike = merger.differing | merger.ragged
        with self._comm.raise_on_all_ranks():
            is_changed = self._comm.rank == 0 and any(
                self._has_left_start(name, leaf)
                for name, leaf in merger.leaves.items()
                if leaf.is_floating and name not in unlike
            )
        return bool(self._comm.gather_scalars(is_changed)[0])

    def _has_left_start(self, name: str, leaf: Leaf) -> bool:
        """Take the new values for a start that is unknown. The writer may have hashed otherwise."""
        if self._first_starts:
            return self._first_starts.get(name) != _digest(leaf)
        new = self._new.get(name)
        return new is None or _digest(new) != _digest(described(leaf.load(), name))

    def are_replicas(self, names: Iterable[str]) -> bool:
        """Return whether one of these arrays has stayed together on the ranks, as in local SGD."""
        means = self._merger.means(names)
        sums = np.zeros((len(means), 2))
        with self._comm.raise_on_all_ranks():
            for row, (name, mean) in zip(sums, sorted(means.items()), strict=True):
                spread = sum(_distance(leaves[name], mean) for leaves, _ in self._share)
                way = _distance(self._new.get(name), mean)
                row[:] = spread / self._merger.saved, way / self._comm.size
        spreads, ways = self._comm.allreduce(sums.ravel()).reshape(-1, 2).T
        return bool((spreads < _MAX_SPREAD**2 * ways).any())

    def _not_given_again(self, tops: set[str]) -> set[str]:
        """Leave out those of which the new ranks together have the very entries that were saved."""
        names = sorted(tops)
        with self._comm.raise_on_all_ranks():
            saved = [sum(_sum(leaves, top) for leaves, _ in self._share) for top in names]
            new = [_sum(self._new, top) for top in names]
        own = [(then - now) % _MODULUS for then, now in zip(saved, new, strict=True)]
        totals = self._comm.allreduce(np.array(own, float))
        return {name for name, total in zip(names, totals, strict=True) if total % _MODULUS}


def _digest(leaf: Leaf) -> str:
    return hashlib.sha256(f"{leaf.value} {leaf.shape}".encode()).hexdigest()[:16]


def _changed(leaves: Leaves, starts: Starts | None, name: str) -> Iterator[str]:
    """Yield the values at or below a name that may have changed, but no generators."""
    if (leaf := leaves.get(name)) is None or _is_generator(leaves, name):
        return
    for child in leaf.children:
        yield from _changed(leaves, starts, child)
    if not leaf.is_container and (starts or {}).get(name) != _digest(leaf):
        yield name


def _is_generator(leaves: Leaves, name: str) -> bool:
    leaf = leaves[name]
    if leaf.is_generator:
        return True
    if leaf.kind == "array":  # a key of JAX, or the state of a generator of PyTorch
        is_key = leaf.dtype == "uint32" and leaf.shape == (2,)
        return is_key or (leaf.dtype == "uint8" and leaf.shape in TORCH_STATES)
    if leaf.kind == "dict":
        return f"{name}['bit_generator']" in leaves
    first = leaves.get(leaf.children[0]) if leaf.is_container and leaf.size in (3, 5) else None
    is_likely = first is not None and first.value in ("3", '"MT19937"')  # of Python, and of NumPy
    return is_likely and is_generator_state(Builder(leaves, None).build(name))


def _is_field(leaf: Leaf) -> bool:
    """Return whether it is more than an offset, a file's name, a pair of them, or an order."""
    if leaf.kind != "array" or not leaf.is_discrete:
        return not leaf.is_discrete and leaf.size > 0
    entries = leaf.load()
    is_order = entries.dtype.kind in "iu" and len(np.unique(entries)) == entries.size
    return entries.size > 2 and not is_order


def _is_loss(leaves: Leaves, name: str) -> bool:
    """Return whether it is a number in a list that the loop has grown."""
    is_number = not leaves[name].shape
    while is_number and (name := parent_of(name)) in leaves:
        if leaves[name].first_form:
            return leaves[name].kind in ("list", "dict")
    return False


def _outermost(name: str, tops: Container[str]) -> str:
    found = ""
    while name:
        found, name = name if name in tops else found, parent_of(name)
    return found


def _distance(leaf: Leaf | None, mean: Leaf) -> float:
    """Return the squared distance between two arrays; 0 if they do not fit."""
    if leaf is None or leaf.read is None or mean.read is None or leaf.shape != mean.shape:
        return 0.0
    read = leaf.stored_in(mean.stored_order).read
    assert read
    gaps = (read(one).astype(complex) - mean.read(one).astype(complex) for one in mean.blocks())
    return float(sum(np.square(np.abs(gap)).sum() for gap in gaps))


def _sum(leaves: Leaves, top: str) -> int:
    """Return a checksum of the entries below a name that does not depend on their order."""
    total = 0
    for leaf in (leaves[name] for name in below(leaves, top)) if top in leaves else ():
        if leaf.read is None:
            total += 0 if leaf.is_container else int(_digest(leaf), 16)
            continue
        for entries in map(leaf.read, leaf.blocks()):
            unit = f"u{min(8, entries.itemsize & -entries.itemsize)}"
            words = np.ascontiguousarray(entries).view(np.uint8).view(unit).astype(np.uint64)
            for _ in range(2):
                words = (words ^ (words >> np.uint64(32))) * _ODD
            total += int((words >> np.uint64(32)).sum())
    return total
