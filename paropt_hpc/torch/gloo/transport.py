"""Moves the bytes of collectives as gloo's messages between two ranks."""

import contextlib
import os
import socket
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from paropt_hpc.comm.adaptive_timeout import HOW_TO_WAIT
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.core.native_endpoint import LaneOptions
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.comm.python_endpoint import PythonEndpoint
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.torch.gloo.connecting import connect
from paropt_hpc.torch.private_api import Store

Bytes = NDArray[np.uint8]

_TAG, _UNUSED_TAG = 0, 1
_FOR_EVER = 1e9  # seconds; gloo has no value for "no limit"
_NOTHING = np.empty(0, np.uint8)


class GlooTransport(Transport):
    """Connects the ranks that pass the same `store`; collective over them only.

    A transport among some of these ranks takes its `address`, to skip the search.
    """

    operation = "connect"

    def __init__(
        self, store: Store, rank: int, size: int, options: LaneOptions, address: str | None = None
    ) -> None:
        super().__init__(options, _OverGloo)
        self.rank, self.size = rank, size
        self._attach(_OverGloo(self))
        self._gloo, self.store, self.address = connect(store, rank, size, self._limit(), address)
        self._find_nodes()
        self.entries.barrier()

    def _find_nodes(self) -> None:
        # Each torchrun is a node, also in containers that share a host name.
        own = f"{socket.gethostname()} {os.environ.get('GROUP_RANK')}".encode()
        arrived = self.entries.allgather_bytes(np.frombuffer(own, np.uint8), None)
        nodes = [name.tobytes() for name in arrived]
        self.node_ranks = tuple(rank for rank, node in enumerate(nodes) if node == own)
        self.node_rank, self.node_size = self.node_ranks.index(self.rank), len(self.node_ranks)
        members: dict[object, list[int]] = {}
        for rank, node in enumerate(nodes):
            members.setdefault(rank if self.options.link else node, []).append(rank)
        self.nodes = tuple(map(tuple, members.values()))
        sizes = list(map(len, self.nodes))
        if self.options.link is not None:
            self.node_ranks = (self.rank,)
        # As under MPI, so that the same algorithms are chosen, and sums have the same order.
        self.shape = Shape(self.size, len(sizes), max(sizes), 1, shares_memory=True)

    def _limit(self) -> timedelta:
        return timedelta(seconds=min(self.options.timeout or _FOR_EVER, _FOR_EVER))

    def swap(
        self, outgoing: Sequence[Bytes], incoming: Sequence[Bytes], operation: str = "allreduce"
    ) -> None:
        """Send bytes to each rank, and fill a buffer of the right size from each; collective."""
        incoming[self.rank][:] = outgoing[self.rank]
        others = [(self.rank + shift) % self.size for shift in range(1, self.size)]
        began, limit, posted = time.perf_counter(), self._limit(), []
        try:
            for post, buffers in (self._gloo.recv, incoming), (self._gloo.send, outgoing):
                for peer in others:
                    if buffers[peer].size:
                        tensor = torch.from_numpy(np.require(buffers[peer], requirements="W"))
                        posted.append((peer, post([tensor], peer, _TAG)))
            for peer, work in posted:  # noqa: B007  (the errors name it)
                work.wait(limit)
        except RuntimeError as error:
            self.fail()
            if time.perf_counter() - began >= (seconds := limit.total_seconds()):
                raise CollectiveTimeout(
                    f"{operation} has waited {seconds:g} s for rank {peer}; {HOW_TO_WAIT}"
                ) from error
            raise RankFailed(f"rank {peer} has ended or given up before {operation}") from error
        self.waited += time.perf_counter() - began

    def look_for_failures(self) -> None:
        """Do nothing: gloo itself notices that a rank has ended."""

    def interrupt(self, reason: str) -> None:
        """Close the connections, which ends all waits on them; local."""
        self.fail()
        for peer in () if self.freed else set(range(self.size)) - {self.rank}:
            with contextlib.suppress(RuntimeError):  # only a timeout makes gloo close them
                self._gloo.recv([torch.empty(1)], peer, _UNUSED_TAG).wait(timedelta(milliseconds=1))

    def free(self) -> None:
        """Close the connections; local."""
        if not self.freed:
            del self._gloo
        super().free()

    def announce(self, operation: str) -> Any:
        """Keep the name of the operation, for errors."""
        self.operation = operation
        return super().announce(operation)


class _OverGloo(PythonEndpoint):
    """The entries that move bytes, all by `GlooTransport.swap`."""

    _transport: GlooTransport

    def _swap(self, outgoing: Sequence[Bytes], incoming: Sequence[Bytes]) -> None:
        self._transport.swap(outgoing, incoming, self._transport.operation)

    def barrier(self) -> None:
        self._transport.gather_rows(np.zeros(1, np.uint8))

    def broadcast(self, buffer: Bytes, root: int) -> None:
        """Scatter the bytes of `root` and gather them, so that its link carries them only twice."""
        own, nothing = self._rank, [_NOTHING] * self._size
        pieces, incoming = np.array_split(buffer, self._size), nothing.copy()
        if self._size > 1:
            incoming[root] = pieces[own]
            self._swap(pieces if own == root else nothing, incoming)
            outgoing = [_NOTHING if rank == root else pieces[own] for rank in range(self._size)]
            self._swap(outgoing, nothing if own == root else pieces)
