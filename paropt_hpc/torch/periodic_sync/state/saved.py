"""What a reader needs of a checkpoint, whatever its format."""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from paropt_hpc.torch.periodic_sync.state.record import Record


class Saved(NamedTuple):
    """A checkpoint whose checksums are right."""

    roles: list[int]
    read: Callable[[int], Record]  # the record of a rank
    replicas: Collection[str] = ()  # the caller's objects that any rank can take from rank 0

    def read_distinct(self, rank: int) -> dict[str, Any]:
        """Return a record in which only rank 0 has the `replicas`."""
        record = self.read(rank)
        if rank and self.replicas:
            others = record["others"].items()
            record["others"] = {name: one for name, one in others if name not in self.replicas}
        return record
