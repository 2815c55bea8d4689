"""Collectives that the first rank of each node runs on behalf of its node."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core._watchdog import blocking, creation_seconds
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.exchange.nodes.layout import Nodes
from paropt_hpc.exchange.nodes.node_sum import NodeSum
from paropt_hpc.kernels.arrays import namespace


class NodeLeaders(NodeSum):
    """Adds a communicator of the leaders, which shares timeout, failures and traffic with `comm`.

    Creation is collective.
    """

    def __init__(self, comm: Communicator, nodes: Nodes) -> None:
        super().__init__(comm, nodes)
        comm.barrier()  # which has a timeout, unlike the split
        mpi = comm._transport.mpi
        if mpi.Get_attr(_key()) is None:
            mpi.Set_attr(_key(), _split(comm, leads=nodes.local_rank == 0))
        self._among: Any = mpi.Get_attr(_key())

    @contextmanager
    def communicator(self) -> Iterator[Communicator]:
        """Yield the communicator, whose ranks are the nodes; only on a leader."""
        comm, (leaders,) = self.comm, self._among
        with self.outlasting(stages=1):
            leaders.timeout = comm.timeout
        try:
            yield leaders
        except CollectiveTimeout as error:
            raise CollectiveTimeout(f"between nodes, each counted as one rank: {error}") from error
        except Exception as error:
            if not isinstance(error, RankFailed):  # the node's other ranks wait for the result
                comm.interrupt(f"{type(error).__name__}: {error}")
            raise
        for name, one in leaders.traffic.operations.items():
            comm.traffic.record(
                name, one.bytes_sent, one.bytes_received, one.seconds, one.waiting, one.calls
            )
        leaders.traffic.reset()

    def broadcast(self, vector: NDArray[Any]) -> None:
        """Overwrite a vector with the leader's; collective over the node."""
        self.gather(vector, self.nodes.shares_of(vector.size, sender=0))

    def broadcast_ragged(self, *vectors: NDArray[Any]) -> list[NDArray[Any]]:
        """Return the leader's vectors, whose common length only it knows; as `broadcast`."""
        self.broadcast(length := np.array([vectors[0].size]))
        leads = self.nodes.local_rank == 0
        found = [
            one if leads else namespace(one).empty(int(length[0]), one.dtype) for one in vectors
        ]
        for one in found:
            self.broadcast(one)
        return found


def _split(comm: Communicator, *, leads: bool) -> list[Communicator]:
    """Return the communicator of the leaders, or nothing on the other ranks; collective."""
    from mpi4py import MPI

    transport = comm._transport
    with blocking(transport, "split", creation_seconds(comm.timeout, comm.size)):
        part: Any = transport.mpi.Split(0 if leads else MPI.UNDEFINED, comm.rank)
    if not leads:
        return []
    leaders = Communicator(
        part,
        backend="reference" if transport.module is None else "native",
        segment_bytes=transport.options.segment_bytes,
        max_count=transport.options.max_count,
        node_size=1,
        timeout=comm.timeout,
        check=False,
    )
    part.Free()
    leaders._transport.watch = transport.look
    return [leaders]


@cache
def _key() -> int:
    """Return the MPI attribute that frees the leaders' communicator with that of all ranks."""
    from mpi4py import MPI

    def release(comm: Any, key: int, made: list[Communicator]) -> None:
        for leaders in made:
            leaders.release()

    return int(MPI.Comm.Create_keyval(delete_fn=release))
