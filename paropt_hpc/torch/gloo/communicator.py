"""The collectives that exchanges, hooks and `PeriodicSync` use, over gloo.

In an all-reduce, each rank reduces one chunk of all vectors, and the results are gathered. A sum of
floats depends on its order, so the terms are added as over MPI, and not by gloo's own all-reduce.
"""

import functools
import json
import logging
import os
from collections.abc import Sequence
from typing import Any, NoReturn

import numpy as np
import torch.distributed as dist
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.dense_reducer import DenseReducer, _Reduction
from paropt_hpc.comm.allreduce.ring_allreduce import DEFAULT_SEGMENT_BYTES, MAX_COUNT
from paropt_hpc.comm.collectives import Collectives
from paropt_hpc.comm.core import remote_errors
from paropt_hpc.comm.core.buffers import as_bytes
from paropt_hpc.comm.core.native_endpoint import LaneOptions
from paropt_hpc.comm.gpu.route_choice import Routes
from paropt_hpc.comm.network import emulated_link
from paropt_hpc.comm.network.cost_model import Choice
from paropt_hpc.comm.transfers.data_movement import check_parts
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.exchange.reduce_scatter import Combined, reduce_at_owners
from paropt_hpc.kernels import device
from paropt_hpc.torch.gloo.route import GlooRoute
from paropt_hpc.torch.gloo.transport import Bytes, GlooTransport
from paropt_hpc.torch.private_api import PrefixStore, Store

_FOLDS: dict[str, np.ufunc] = {
    "sum": np.add,
    "mean": np.add,
    "min": np.minimum,
    "max": np.maximum,
    "prod": np.multiply,
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "xor": np.bitwise_xor,
}

_log = logging.getLogger(__name__)


class GlooReducer(DenseReducer):
    """Reduces the buffers of a `GlooCommunicator`, always in the foreground."""

    _transport: GlooTransport

    def _reduce(self, reduction: _Reduction) -> tuple[int, int]:
        transport = self._transport
        self._moving, source, target, op, algorithm, _ = reduction  # only MPI's ring rounds
        chunks, results = (
            [chunk.view(np.uint8) for chunk in np.array_split(vector, transport.size)]
            for vector in (source, target)
        )
        own = results[transport.rank]
        rows = np.empty((transport.size, own.size), np.uint8)

        def combine(_: object) -> Combined:
            with np.errstate(all="ignore"):
                total = _fold(rows.view(source.dtype), op, algorithm, transport.rank)
                own.view(source.dtype)[:] = total
            return Combined(own, results)

        reduce_at_owners(transport, chunks, list(rows), combine)
        return (moved := source.nbytes + (transport.size - 2) * own.size), moved


def _fold(rows: NDArray[Any], op: str, algorithm: str, owner: int) -> NDArray[Any]:
    """Reduce the chunk of `owner`, which has a row from each rank; the rows are overwritten."""

    def fold(left: NDArray[Any], right: NDArray[Any]) -> Any:
        if op == "prod" and left.dtype.kind == "c":
            # NumPy's own product is fused on some processors, and then rounds differently.
            a, b, c, d = left.real, left.imag, right.real, right.imag
            a[:], b[:] = a * c - b * d, a * d + b * c
            return left
        return _FOLDS[op](left, right, out=left)

    narrow = rows.itemsize == 2 and rows.dtype.kind not in "iu"
    terms = list(rows.astype(np.float32) if narrow else rows)
    if algorithm == "ring":
        terms = terms[owner + 1 :] + terms[: owner + 1]
    if algorithm in ("recursive_doubling", "halving_doubling"):
        paired = 2 * len(terms) - (1 << len(terms).bit_length())  # leaves a power of two
        terms[:paired] = map(fold, terms[:paired:2], terms[1:paired:2])
        while half := len(terms) // 2:
            terms = list(map(fold, terms[:half], terms[half:]))
    result: NDArray[Any] = functools.reduce(fold, terms)
    if op == "mean":
        result /= len(rows)
    return result


class GlooCommunicator(Communicator):
    """The ranks that pass the same `store`; creation is collective over them only."""

    transport: GlooTransport

    def __init__(
        self, store: Store, rank: int, size: int, timeout: float, *, address: str | None = None
    ) -> None:
        text = os.environ.get(emulated_link.VARIABLE, "").strip()
        link = _emulated_link(text) if text else None
        options = LaneOptions(DEFAULT_SEGMENT_BYTES, MAX_COUNT, timeout, None, 1, link)
        transport = GlooTransport(store, rank, size, options, address)
        transport.cached(Routes).agreed = GlooRoute(transport)
        table = None if link is None else link.table(transport.shape)
        Collectives.__init__(self, transport, Choice(transport.shape, table))
        self.dense_reducer = GlooReducer(transport, self.choice)
        if len(set(texts := self.gather_texts(text))) > 1:
            raise ConfigError(f"{emulated_link.VARIABLE} must be equal on all ranks, got {texts}")

    def _swap_with_others(
        self, outgoing: Sequence[Bytes], incoming: Sequence[Bytes], operation: str, idle: object
    ) -> None:
        """Swap without `idle`: gloo moves bytes on a thread of its own."""
        began, own = self.transport.begin(), len(outgoing[self.rank])
        with self.transport.guard:
            self.transport.swap(outgoing, incoming, operation)
        sent, received = (sum(map(len, buffers)) - own for buffers in (outgoing, incoming))
        self.transport.finish(operation, began, sent, received)

    def allgather(self, buffer: NDArray[Any], out: NDArray[Any]) -> None:
        """Give every rank the buffers of all ranks."""
        own, result = as_bytes(buffer, writable=False), as_bytes(out, "out")
        check_parts(self.transport, ("buffer", buffer), ("out", out))
        self.swap([own] * self.size, np.split(result, self.size), "allgather")

    def _allreduce(
        self, buffer: Any, name: str, algorithm: str, out: Any, rtol: float = 0.0
    ) -> None:
        """Reduce a buffer over all ranks; one on a GPU through the host."""
        if device.is_device(buffer):
            on_host = device.as_host(buffer).reshape(-1)
            self.dense_reducer.run(on_host, name, algorithm, rtol=rtol)
            device.put(on_host, buffer if out is None else out)
        else:
            self.dense_reducer.run(buffer, name, algorithm, out, rtol)

    def split(self, color: int, key: int | None = None) -> Communicator:
        """Return a new communicator of the ranks that pass the same `color`, ordered by `key`."""
        colors, keys = self.gather_vectors([color, self.rank if key is None else key]).T
        by_key = np.argsort(keys, kind="stable")
        return self.subgroup([int(rank) for rank in by_key if colors[rank] == color])

    def subgroup(self, ranks: Sequence[int]) -> Communicator:
        """Return a new communicator of some ranks; collective over these ranks only."""
        store = PrefixStore(str(list(ranks)), self.transport.store)
        rank, address = ranks.index(self.rank), self.transport.address
        return GlooCommunicator(store, rank, len(ranks), self.timeout, address=address)

    def _raise_agreed(self, error: Exception | None, codes: NDArray[Any]) -> NoReturn:
        if error is not None and (codes == codes[0]).all():
            raise on_every_rank(error)
        own = "" if error is None else json.dumps(remote_errors.describe(error, self.rank))
        lowest = next(filter(None, self.gather_texts(own)))
        raise on_every_rank(remote_errors.rebuild(*json.loads(lowest))) from error

    def _needs_mpi(self, *arguments: Any, **options: Any) -> NoReturn:
        raise ConfigError(
            "this operation needs MPI; start the script with mpiexec, or use allreduce, allgather, "
            "broadcast, allgather_bytes or alltoall_bytes"
        )

    isend = irecv = recv = gather = scatter = alltoall = reduce_scatter = _needs_mpi
    neighbor_exchange = neighbor_exchange_bytes = _needs_mpi


@functools.cache  # all communicators of a process share its bandwidth
def _emulated_link(text: str) -> emulated_link.EmulatedLink:
    link = emulated_link.EmulatedLink(text)
    if dist.get_rank() == 0:
        _log.warning("the network is %s: times are those of such a link", link.label)
    return link
