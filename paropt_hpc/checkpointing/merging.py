"""One state for all ranks, from those of other ranks. Each rank reads a share of them."""

from collections import Counter
from collections.abc import Callable

import numpy as np

from paropt_hpc._deprecation import logger
from paropt_hpc.checkpointing.leaves import Leaf, Leaves
from paropt_hpc.comm import Communicator
from paropt_hpc.runs._resharding import dealt


class Merger:
    """Compares the leaves of the `saved` ranks, which `read` returns; collective.

    Attributes
    ----------
    leaves : dict
        Those of rank 0, without the `kept` ones.
    kept : set of str
        The names of what belongs to a rank, and so keeps its `new` value.
    """

    def __init__(
        self, comm: Communicator, saved: int, read: Callable[[int], Leaves], new: Leaves
    ) -> None:
        self._comm, self._saved = comm, saved
        with comm.raise_on_all_ranks():
            first = read(0)
            self._versions: dict[str, Counter[Leaf]] = {name: Counter() for name in first}
            further = self._collect(read)
        self.kept = set("\n".join(comm.gather_texts("\n".join(further))).split("\n")) - {""}
        self._differing = []
        for name, leaf in first.items():
            differs, is_local = self._compare(leaf, self._versions[name], new.get(name, leaf))
            if is_local:
                self.kept.add(name)
            elif differs and leaf.is_floating:
                self._differing.append(name)
        self.leaves = {name: leaf for name, leaf in first.items() if name not in self.kept}
        if comm.rank == 0 and (names := ", ".join(sorted(self.kept & new.keys()))):
            text = "paropt: these belonged to single ranks, and keep their new values: %s"
            logger(__name__).warning(text, names)

    def _collect(self, read: Callable[[int], Leaves]) -> set[str]:
        """Count the versions of each leaf in this rank's share; return names that rank 0 lacks."""
        further, distinct = set(), dict[object, Leaf]()
        for rank in dealt(self._saved, self._comm.rank, self._comm.size)[0]:
            for name, leaf in read(rank).items():
                if name in self._versions:
                    self._versions[name][distinct.setdefault(leaf[:-1], leaf)] += 1
                else:
                    further.add(name)
        return further

    def _compare(self, first: Leaf, versions: Counter[Leaf], new: Leaf) -> tuple[bool, bool]:
        """Return whether the saved ranks differed, and whether the leaf belongs to a rank."""
        own = [
            sum(count for one, count in versions.items() if one.value == first.value),
            sum(count for one, count in versions.items() if one.form == first.form),
            new.size,
            new.form != first.form,
        ]
        equal, alike, entries, reshaped = self._comm.allreduce(np.array(own, float)).tolist()
        differs = equal < self._saved
        if first.kind in ("generator", "key"):  # after a run on one rank, only the new ones tell
            return differs, differs or len(set(self._comm.gather_texts(new.value))) > 1
        # Shards of data had one shape if the saved ranks happened to divide their total.
        is_shard = differs and reshaped and entries == first.size * self._saved
        return differs, bool(alike < self._saved or is_shard)

    def means(self) -> Leaves:
        """Return the means of the floating-point arrays that differed; collective."""
        return {name: self._mean(name) for name in self._differing}

    def _mean(self, name: str) -> Leaf:
        leaf = self.leaves[name]
        mean = np.empty(leaf.size, leaf.dtype)
        for block in leaf.blocks():
            total = np.zeros(mean[block].size, complex if mean.dtype.kind == "c" else float)
            with self._comm.raise_on_all_ranks():
                for one, count in self._versions[name].items():
                    values = one.read(block) if one.read else one.load()
                    total += count * np.asarray(values, total.dtype)
            self._comm.allreduce(total.view(float))
            mean[block] = total / self._saved
        return leaf._replace(read=mean.__getitem__)
