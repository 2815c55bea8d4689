"""Tensors with new weights restart; compressed like a change, they would be destroyed.

A rank restarts a tensor alone and announces a checksum in its next header. If all ranks did the
same, no weight is sent. Otherwise they `repair` the tensor together.
"""

from typing import Any

import torch

from paropt_hpc._util.tensors import as_array
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.torch.periodic_sync.collective import PendingCollective
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.tensor_consistency import checksum, copy_from, digest, local


class Restarts:
    """The restarts of this rank that the others have not confirmed yet.

    `pending` has for each tensor whether it was ``loaded``, its ``checksum``, whether that is
    ``announced``, and what was ``unsent``, which counts if the new values turn out to be training.
    """

    def __init__(self, outer: OuterOptimizer) -> None:
        self.pending: dict[int, dict[str, Any]] = {}
        self._outer = outer

    def add(
        self,
        tensor: int,
        collective: PendingCollective | None,
        *,
        loaded: bool = False,
        moved_only: bool = False,
    ) -> None:
        """Restart a tensor, and take it out of the collective that has arrived; local."""
        outer, earlier = self._outer, self.pending.get(tensor, {"loaded": False, "unsent": 0})
        param = local(outer.params[tensor])
        values = param.clone()
        if collective is not None:
            collective.apply(outer, {tensor})
        arrived = (param - values).masked_fill_(values.isneginf(), 0)
        param.copy_(values)
        unsent = outer.restart(tensor, moved_only=moved_only)
        loaded |= earlier["loaded"]
        self.pending[tensor] = {
            "loaded": loaded,
            "checksum": checksum(outer.of("common", tensor)),
            "announced": False,
            "unsent": 0 if loaded else unsent.cpu() + arrived.cpu() + earlier["unsent"],
        }

    def announce(self) -> int:
        """Return the digest for the next header."""
        self.pending = {number: one | {"announced": True} for number, one in self.pending.items()}
        return digest(sorted((number, one["checksum"]) for number, one in self.pending.items()))

    def confirm(self) -> None:
        """Forget the restarts that all ranks have announced alike."""
        self.pending = {number: one for number, one in self.pending.items() if not one["announced"]}

    def repair(self, comm: Communicator, collective: PendingCollective) -> list[int]:
        """Make the restarted tensors of all ranks equal; collective.

        Loaded weights come from the lowest rank that loaded them. Others may be training by hand,
        so they are averaged; their numbers are returned.
        """
        outer = self._outer
        own = [(number, one["loaded"]) for number, one in self.pending.items()]
        tables = [dict(table) for table in gather_json(comm, own)]
        by_root: dict[int | None, list[int]] = {}
        for number in sorted(set().union(*tables)):
            root = next((rank for rank, table in enumerate(tables) if table.get(number)), None)
            by_root.setdefault(root, []).append(number)
            self.add(number, collective, loaded=root is not None)
        for root, numbers in by_root.items():
            if root is None:
                self._average(comm, numbers)
            else:
                copy_from(comm, root, [outer.of("common", number) for number in numbers])
            for number in numbers:
                local(outer.params[number]).copy_(outer.of("common", number))
            outer.written.update(numbers)
        self.pending = {}
        return by_root.get(None, [])

    def _average(self, comm: Communicator, numbers: list[int]) -> None:
        commons = [self._outer.of("common", number).view(-1) for number in numbers]
        packed = torch.cat([self.pending.pop(number)["unsent"].reshape(-1) for number in numbers])
        pairs = list(zip(commons, torch.split(packed, [len(one) for one in commons]), strict=True))
        for common, place in pairs:
            place.add_(common.cpu())
        comm.allreduce(as_array(packed), "mean")
        for common, place in pairs:
            common.copy_(place)
