"""Checks that all ranks gossip alike, and that they take equally many steps."""

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.gossip.neighbor_exchange import is_periodic
from paropt_hpc.comm.gossip.step_counts import StepCounts
from paropt_hpc.comm.rank_errors import agree
from paropt_hpc.comm.topology import edge_checksum
from paropt_hpc.gossip.mixer import Graph


class StepCounter:
    """The steps of one gossip since its `start`, whatever state was loaded.

    The callers pass the topology and the number of the next step, since users can change both.
    """

    _index: int | None = None  # among the `StepCounts` of the communicator

    def start(self, comm: Communicator, topology: Graph, options: str = "") -> None:
        """Compare the edges and this description of further options; collective."""
        text = f"edges with the checksum {edge_checksum(topology):08x}{options}"
        agree(
            comm, [text], "gossip alike", "pass the same arguments, and give a random graph a seed"
        )
        if comm.size == 1:  # a single rank can be pickled, which the counts cannot
            return
        self._comm, self._topology, self._first, self._taken = comm, topology, 0, 0
        is_known = is_periodic(topology)  # or it may choose any edge
        changes, neighbors = not is_known or topology.period > 1, set[int]()
        if changes and topology.size == comm.size:
            everyone = {*range(comm.size)} - {comm.rank}
            neighbors = self._neighbors_in(range(topology.period)) if is_known else everyone
        shares = self._shares_messages if changes else None
        self._counts = comm.transport.cached(StepCounts)
        self._index = self._counts.add(comm.transport, sorted(neighbors), shares)

    def begin(self, topology: Graph, step: int) -> None:
        """Note that this rank needs the others to take a further step; may be repeated."""
        if self._index is not None:
            self._topology, self._first = topology, step - self._taken
            self._counts.begun[self._index] = self._taken + 1

    def count(self) -> None:
        """Count a step whose messages are sent; one that has raised before may be repeated."""
        if self._index is not None:
            self._counts.begun[self._index] = self._taken = self._taken + 1

    def compare(self, topology: Graph, step: int) -> None:
        """Raise if unequal numbers of steps have left a message unmatched; collective."""
        if self._index is not None:
            self._topology, self._first = topology, step - self._taken
            self._counts.begun[self._index] = self._taken
            self._counts.compare(self._index)

    def _neighbors_in(self, steps: range) -> set[int]:
        rows = (self._topology.neighbors(self._comm.rank, self._first + step) for step in steps)
        return {rank for row in rows for rank in (*row.sources, *row.targets)}

    def _shares_messages(self, rank: int, steps: range) -> bool:
        """Return whether this rank exchanges messages with another in these steps since `start`."""
        joins_nodes = self._topology.size != self._comm.size
        return joins_nodes or any(rank in self._neighbors_in(range(s, s + 1)) for s in steps)
