"""How the states of the saved ranks differ, and their means. Each rank reads a share of them."""

import hashlib
from collections.abc import Callable, Iterable
from itertools import compress

import numpy as np

from paropt_hpc.checkpointing.reshard_rules import numbers_of
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, described
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import broadcast_json


class Merger:
    """Compares the leaves of the `saved` ranks, which `read` returns, and the `new`; collective.

    Its `leaves` are those of the saved rank 0, and its `share` has those of the saved ranks that
    this rank inherits. These attributes are sets of names, the same on all ranks:

    - `differing`: the values differed among the saved ranks. A single saved rank cannot show that,
      so then the new values are compared instead.
    - `ragged`: the shapes or keys differed among the saved ranks, or some ranks lacked them. The
      latter are also `partial`.
    - `reshaped`: some rank now gives an array in a shape that the saved run has not had.
    """

    def __init__(
        self, comm: Communicator, saved: int, read: Callable[[int], Leaves], new: Leaves
    ) -> None:
        self.comm = comm
        self.saved = saved
        self.new = new
        with comm.raise_on_all_ranks():
            self.leaves = read(0)
            self.share = {rank: read(rank) for rank in range(comm.rank, saved, comm.size)}
        own = [self._counts(name, leaf) for name, leaf in self.leaves.items()]
        equal, alike, present, reshaped = comm.allreduce(np.ravel(own) * 1.0).reshape(-1, 4).T
        further = union(comm, set().union(*self.share.values()) - self.leaves.keys())
        self.partial = set(compress(self.leaves, present < saved)) | further
        self.ragged = set(compress(self.leaves, alike < saved)) | further
        self.differing = set(compress(self.leaves, equal < saved)) | self.ragged
        self.reshaped = set(compress(self.leaves, reshaped))
        if saved == 1:
            marks = np.array([_fingerprint(new.get(name)) for name in self.leaves], float)
            highest, negated_lowest = np.split(comm.allreduce(np.append(marks, -marks), "max"), 2)
            self.differing = set(compress(self.leaves, highest != -negated_lowest))
            self.ragged = {name for name in self.differing if self.leaves[name].is_container}

    @classmethod
    def before_saving(cls, comm: Communicator, own: Leaves, new: Leaves) -> "Merger":
        """Compare what the ranks are about to save. The result cannot read entries."""
        rows = broadcast_json(comm, {} if comm.rank else {k: one[:4] for k, one in own.items()})
        first = {name: Leaf(*x)._replace(shape=tuple(x[3])) for name, x in rows.items()}
        return cls(comm, comm.size, lambda rank: own if rank else first, new)

    def _counts(self, name: str, first: Leaf) -> list[int]:
        """Return this rank's terms of the sums that the constructor takes."""
        versions = [leaves[name] for leaves in self.share.values() if name in leaves]
        new = self.new.get(name, first)
        return [
            sum(first.is_container or one.value == first.value for one in versions),
            sum(one.form == first.form for one in versions),
            len(versions),
            new.kind == first.kind == "array" and not first.has_had(new.form),
        ]

    def mean(self, name: str) -> Leaf:
        """Return the mean of numbers or of arrays of one shape; collective."""
        leaf = self.leaves[name]
        with self.comm.raise_on_all_ranks():
            terms = [numbers_of(one[name], name, leaf.stored_order) for one in self.share.values()]
        wide = complex if "complex" in leaf.dtype else float
        mean = np.empty(leaf.size, leaf.dtype if leaf.dtype and leaf.is_floating else wide)
        for block in leaf.blocks():
            total = np.zeros(mean[block].size, wide)
            with self.comm.raise_on_all_ranks():
                for read in terms:
                    total += np.asarray(read(block), wide)
            self.comm.allreduce(total.view(float))
            mean[block] = total / self.saved
        if leaf.read is None:
            return leaf._replace(value=described(mean.item(), name).value)
        return leaf._replace(dtype=str(mean.dtype), read=mean.__getitem__)


def _fingerprint(leaf: Leaf | None) -> int:
    """Return 48 bits, which a float64 holds exactly."""
    text = "" if leaf is None else leaf.form + ("" if leaf.is_container else leaf.value)
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:6])


def union(comm: Communicator, names: Iterable[str]) -> set[str]:
    """Return the names of all ranks; collective. Those of rank 0 travel once: most share them."""

    def gathered(own: Iterable[str]) -> set[str]:
        return set("\0".join(comm.gather_texts("\0".join(own))).split("\0")) - {""}

    own = set(names)
    first = gathered(() if comm.rank else own)
    return first | gathered(own - first)
