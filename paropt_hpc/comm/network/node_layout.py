"""The nodes of a communicator."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpi4py import MPI


@dataclass(frozen=True)
class Layout:
    """The nodes of a communicator, and the position of this rank."""

    node: MPI.Intracomm  # the ranks of this node
    members: tuple[int, ...]  # the ranks of this node, by their rank in `node`
    rank: int  # of this process in `node`
    nodes: tuple[tuple[int, ...], ...]  # the ranks of every node
    largest: int  # largest number of ranks on a node
    leaders: int  # per node

    @property
    def size(self) -> int:
        """Number of ranks on this node."""
        return len(self.members)

    def free(self) -> None:
        """Free the communicator; collective."""
        self.node.Free()


def lay_out(comm: MPI.Intracomm, node_size: int | None = None, leaders: int = 1) -> Layout:
    """Find the nodes of `comm`, for these arguments of `Communicator`; collective."""
    from mpi4py import MPI

    for name, value in (("node_size", node_size), ("leaders", leaders)):
        if value is not None and value < 1:
            raise ValueError(f"{name} must be at least 1, got {value}")
    node: Any = comm.Split_type(MPI.COMM_TYPE_SHARED)
    if node_size is not None:
        machine = node
        node = machine.Split(machine.Get_rank() // node_size, machine.Get_rank())
        machine.Free()
    members = tuple(node.allgather(comm.Get_rank()))
    by_first: dict[int, list[int]] = {}
    for rank, first in enumerate(comm.allgather(members[0])):
        by_first.setdefault(first, []).append(rank)
    nodes = tuple(map(tuple, by_first.values()))
    leaders = min(leaders, *map(len, nodes))
    return Layout(node, members, node.Get_rank(), nodes, max(map(len, nodes)), leaders)


def ranks_text(ranks: tuple[int, ...]) -> str:
    """Return ascending ranks as text, for instance ``0-3, 7``."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and runs[-1][-1] == rank - 1:
            runs[-1][1:] = [rank]
        else:
            runs.append([rank])
    return ", ".join("-".join(map(str, run)) for run in runs)
