"""How the states of the saved ranks differ, and their means. Each rank reads a share of them."""

import hashlib
from collections import Counter
from collections.abc import Callable, Container, Iterable
from itertools import compress

import numpy as np

from paropt_hpc.checkpointing.serialize import Leaf, Leaves, below
from paropt_hpc.comm import Communicator
from paropt_hpc.runs.checkpoint import inherited_ranks


class Merger:
    """Compares the leaves of the `saved` ranks, which `read` returns, and the `new`; collective.

    Its `leaves` are those of the saved rank 0. Its other attributes are sets of their names:

    - `differing`: the values differed among the saved ranks. One saved rank cannot show that. Then
      those of `varying` stand in that are discrete or divided.
    - `varying`: the new values differ among the present ranks.
    - `ragged`: the shapes or keys differed among the saved ranks, or some ranks lacked them. Those
      that rank 0 lacked are also `further`.
    - `reshaped`: some rank now gives an array or a list in a shape that the saved run has not had.
      It is `divided` if its entries have the same total over the ranks as before, and
      `nearly_divided` if they do but for a remainder that the ranks drop.
    - `refilled`: the new ranks have at least half as many entries, unlike of a history.
    """

    def __init__(
        self, comm: Communicator, saved: int, read: Callable[[int], Leaves], new: Leaves
    ) -> None:
        self._comm = comm
        self.saved = saved
        with comm.raise_on_all_ranks():
            self.leaves = read(0)
            self._versions: dict[str, Counter[Leaf]] = {name: Counter() for name in self.leaves}
            further = self._collect(read)
        self.further = union(comm, further)
        own = [self._counts(name, new.get(name, leaf)) for name, leaf in self.leaves.items()]
        sums = comm.allreduce(np.array(own, float).ravel())
        equal, alike, reshaped, entries = sums.reshape(-1, 4).T
        totals = [saved * leaf.size for leaf in self.leaves.values()]
        surplus = abs(entries - totals)
        self.varying = self._varying(new)
        self.differing = set(compress(self.leaves, equal < saved))
        self.ragged = set(compress(self.leaves, alike < saved)) | self.further
        self.reshaped = set(compress(self.leaves, reshaped))
        self.divided = self.reshaped & set(compress(self.leaves, surplus == 0))
        self.refilled = set(compress(self.leaves, 2 * entries >= totals))
        is_remainder = surplus < max(saved, comm.size)
        self.nearly_divided = self.reshaped & set(compress(self.leaves, is_remainder))
        if saved == 1:
            parts = self.within(self.nearly_divided)
            self.differing = {
                name for name in self.varying if name in parts or self.leaves[name].is_discrete
            }

    def _collect(self, read: Callable[[int], Leaves]) -> set[str]:
        """Count the versions of each leaf in this rank's share; return names that rank 0 lacks."""
        further, distinct = set(), dict[object, Leaf]()
        for rank in inherited_ranks(self.saved, self._comm.rank, self._comm.size)[0]:
            for name, leaf in read(rank).items():
                if name in self._versions:
                    self._versions[name][distinct.setdefault(leaf[:-1], leaf)] += 1
                else:
                    further.add(name)
        return further

    def _counts(self, name: str, new: Leaf) -> list[int]:
        """Return this rank's terms of the sums that the constructor takes."""
        first, versions = self.leaves[name], self._versions[name].items()
        has_shape = new.kind == first.kind in ("array", "list") and not new.is_placeholder
        return [
            sum(count for one, count in versions if one.value == first.value),
            sum(count for one, count in versions if one.form == first.form),
            has_shape and not first.has_had(new.form),
            new.size,
        ]

    def _varying(self, new: Leaves) -> set[str]:
        own = np.array([_fingerprint(new.get(name)) for name in self.leaves], float)
        highest, negated_lowest = np.split(self._comm.allreduce(np.append(own, -own), "max"), 2)
        return set(compress(self.leaves, highest != -negated_lowest))

    def within(self, tops: Iterable[str]) -> set[str]:
        """Return these names, and those of all that they contain on the saved rank 0; local."""
        return {name for top in tops if top in self.leaves for name in below(self.leaves, top)}

    def averaged(self, kept: Container[str]) -> list[str]:
        """Return the floating-point arrays of one shape that differed, but `kept`; local."""
        names = self.differing - self.ragged if self.saved > 1 else set()
        return [
            name
            for name, leaf in self.leaves.items()
            if name in names and name not in kept and leaf.is_floating
        ]

    def means(self, names: Iterable[str]) -> Leaves:
        """Return the means of these arrays; collective."""
        return {name: self._mean(name) for name in sorted(names)}

    def _mean(self, name: str) -> Leaf:
        leaf = self.leaves[name]
        mean = np.empty(leaf.size, leaf.dtype)
        versions = self._versions[name].items()
        with self._comm.raise_on_all_ranks():
            terms = [(one.stored_in(leaf.stored_order), count) for one, count in versions]
        for block in leaf.blocks():
            total = np.zeros(mean[block].size, complex if mean.dtype.kind == "c" else float)
            with self._comm.raise_on_all_ranks():
                for one, count in terms:
                    values = one.read(block) if one.read else one.load()
                    total += count * np.asarray(values, total.dtype)
            self._comm.allreduce(total.view(float))
            mean[block] = total / self.saved
        return leaf._replace(read=mean.__getitem__)


def _fingerprint(leaf: Leaf | None) -> int:
    """Return 48 bits, which a float64 holds exactly."""
    return int.from_bytes(hashlib.sha256(leaf.value.encode()).digest()[:6]) if leaf else 0


def union(comm: Communicator, names: Iterable[str]) -> set[str]:
    """Return the names of all ranks; collective. Those of rank 0 travel once: most share them."""

    def gathered(own: Iterable[str]) -> set[str]:
        return set("\0".join(comm.gather_texts("\0".join(own))).split("\0")) - {""}

    own = set(names)
    first = gathered(() if comm.rank else own)
    return first | gathered(own - first)
