"""Checkpoints of asynchronous islands: each saves its own, so that none waits for another.

An island saves after it has admitted immigrants. The round that follows depends on nothing else, so
a resumed island asks for the same points, and finds their values in the table of evaluations.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics.islands.island import Island
from paropt_hpc.metaheuristics.islands.recording import EvaluationTable
from paropt_hpc.runs import Checkpoint, Checkpoints, SavePolicy
from paropt_hpc.runs._file_waits import waiting_for_files


def part_of(island: Island) -> str:
    """Return the name of an island in a checkpoint."""
    return f"island-{island.number:05d}"


def parts_of(islands: Iterable[Island], group: Communicator) -> dict[str, dict[str, Any]]:
    """Return the parts of a checkpoint on the first rank of the islands' group; collective."""
    parts = {}
    for island in islands:
        extras = island.extras.saved(island.candidates, group)
        if group.rank == 0:
            more = {"extras": json.dumps(extras)} if extras else {}
            parts[part_of(island)] = island.state_dict() | more
    return parts


class SeparateCheckpoints:
    """A subfolder of checkpoints for each island; methods are collective over its `group`."""

    def __init__(self, folder: Path, group: Communicator, identity: dict[str, Any]) -> None:
        self.folder, self._group, self._identity = folder, group, identity
        self._policies: dict[int, SavePolicy] = defaultdict(SavePolicy)

    def load(self, island: Island, restore: Callable[[Checkpoint, Island], None]) -> None:
        """Pass the newest checkpoint of an island to `restore`, if there is one."""
        if (found := self._of(island).load()) is not None:
            with waiting_for_files(self._group, self.folder), self._group.raise_on_all_ranks():
                restore(found, island)

    def save(self, island: Island, table: EvaluationTable | None, *, last: bool = False) -> None:
        """Save an island; only now and then if its evaluations are too cheap for the table."""
        policy = self._policies[island.number]
        if not (last or (table and table.keeps) or self._group.gather_scalars(policy.due)[0]):
            return
        with policy.saving():
            with waiting_for_files(self._group, self.folder), self._group.raise_on_all_ranks():
                if table is not None:
                    table.flush()
            parts = parts_of([island], self._group)
            self._of(island).save(island.algorithm.generation, {"search": self._identity}, parts)

    def _of(self, island: Island) -> Checkpoints:
        return Checkpoints(self.folder / part_of(island), self._group)
