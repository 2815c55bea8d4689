"""The five calls of low-rank plus Top-k as launches of ``csrc/cuda/low_rank.cuh``.

Their number depends neither on the matrices of a chunk nor on the ranks. Only the first step
copies anything from the host.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from paropt_hpc.exchange.low_rank.codec import Codec
from paropt_hpc.exchange.low_rank.plan import CHECKSUM_BITS
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.cuda_driver import WARPS
from paropt_hpc.torch.compression.cuda import tables
from paropt_hpc.torch.compression.cuda.passes import KernelPasses, address
from paropt_hpc.torch.compression.cuda.tables import Call, Stream, Transfer
from paropt_hpc.torch.compression.operations import DAMAGED, TorchOperations

_HALVES = 1, 2  # the stages of a subspace iteration


class KernelOperations(TorchOperations):
    """Low-rank plus Top-k runs in our kernels, which round as those of the CPU do."""

    def __init__(self, device: torch.device, passes: KernelPasses) -> None:
        super().__init__(device, passes)
        self.launch = passes.launch

    def accelerated(self, codec: Codec) -> "CudaCodec":
        """Return the kernels for the state of an array codec."""
        return CudaCodec(self, codec)


class _Format(NamedTuple):
    sizes: list[int]  # of the shards
    bounds: Sequence[list[int]]
    offsets: Sequence[Tensor]  # which `transfer` points to
    transfer: Transfer  # of all records


_Messages = tuple[_Format, Tensor]


class CudaCodec:
    """Has the calls of `Codec`, and works on the state of one."""

    def __init__(self, ops: KernelOperations, arrays: Codec) -> None:
        self._ops, self._arrays = ops, arrays
        table, self._tiles, self._workspace = tables.matrix_table(arrays.matrices)
        self._matrices = ops.placed(table)
        self._small_rows = ops.placed(tables.small_rows(arrays.layout.small))
        self._starts = [ops.placed(one.starts) for one in arrays.streams]
        self._bounds: dict[tuple[int, ...], Tensor] = {}
        self._equal, self._intact = ops.zeros(2, "int32") + 1

    def format(self, bounds: Sequence[list[int]], code: Code) -> _Format:
        """Return the format whose shards begin at these records of each stream."""
        offsets = [self._ops.empty(own[-1], "int64") for own in bounds]
        transfer = Transfer(shards=len(bounds[0]) - 1, kept=code.kept, intact=address(self._intact))
        for i, own in enumerate(map(tuple, bounds)):
            if own[-1]:
                if own not in self._bounds:
                    self._bounds[own] = self._ops.placed(own)
                found = self._arrays.streams[i].values, self._starts[i], self._bounds[own]
                transfer.streams[i] = Stream(
                    *map(address, (*found, offsets[i])), own[-1], 0, own[-1]
                )
        self._ops.launch(transfer, 1, "place")
        return _Format(self._arrays.format(bounds, code).sizes, bounds, offsets, transfer)

    def project(self, gradient: Sequence[Tensor]) -> None:
        """Add this rank's gradient to the streams, and flag the checksum of the shared state."""
        workspace, launch = self._ops.empty(self._workspace), self._ops.launch
        call = self._call(workspace, gradient, [one.values for one in self._arrays.streams])
        launch(call, self._tiles, "measure")
        launch(call, call.matrix_count, "rescale")
        launch(call, self._tiles, "project", "add_partials")
        launch(call, self._tiles, "find_overlap", "remove_overlap", "deflate")
        launch(call, call.small_count + 1, "gather")

    def pack(self, form: _Format, owned: int | None, out: Tensor) -> None:
        """Write the message, but for the shard that this rank owns."""
        transfer = Transfer.from_buffer_copy(form.transfer)
        if owned is not None:
            for stream, own in zip(transfer.streams, form.bounds, strict=True):
                stream.first, stream.count = own[owned + 1], own[-1] - own[owned + 1] + own[owned]
        transfer.out = address(out)
        self._transfer(transfer)

    def combine(self, form: _Format, owned: int, arrived: Tensor, out: Tensor) -> None:
        """Add this rank's shard of all other ranks to the streams, and write that shard."""
        transfer = Transfer.from_buffer_copy(form.transfer)
        for stream, own in zip(transfer.streams, form.bounds, strict=True):
            stream.first, stream.count = own[owned], own[owned + 1] - own[owned]
        transfer.arrived, transfer.stride = address(arrived), len(out)
        transfer.senders, transfer.skipped = len(form.sizes) - 1, owned
        transfer.out, transfer.origin = address(out), sum(form.sizes[:owned])
        self._transfer(transfer)

    def decode(
        self, now: _Messages, late: _Messages | None, ranks: int, rate: float, out: Sequence[Tensor]
    ) -> Tensor:
        """Write the mean and update the units; return whether the ranks' checksums are equal."""
        arrays, empty, launch = self._arrays, self._ops.empty, self._ops.launch
        is_late, (small, _, flags, entries) = not now[0].bounds[-1][-1], arrays.layout.lengths()
        sparse = empty(entries) if late or not is_late else None
        sums, workspace = (
            (empty(small), arrays.summed, empty(flags), sparse),
            empty(self._workspace),
        )
        for messages in (now, late) if late and is_late else (now,):
            self._sum(*messages, sums)
        self._ops.require(self._intact, DAMAGED)
        call = self._call(workspace, out, sums)
        call.is_late, call.ranks, call.rate = is_late, ranks, rate
        launch(call, call.small_count + 1, "scatter")
        launch(call, call.matrix_count, "count_idle")
        launch(call, self._tiles, "write_mean", "measure")
        launch(call, call.matrix_count, "update_units")
        return self._equal

    def update_subspace(self, rate: float, mean: Sequence[Tensor]) -> None:
        """Take a step of subspace iteration with the mean, or without it with its coefficients."""
        workspace = self._ops.empty(self._workspace)
        call = self._call(workspace, mean, (None, self._arrays.summed, None, None))
        products = ("project", "add_partials") if mean else ("inner", "outer")
        for stage in _HALVES:
            call.stage, call.rate = stage, rate
            self._ops.launch(call, self._tiles, *products)
        self._ops.launch(call, 2 * call.matrix_count, "follow")

    def _call(
        self, workspace: Tensor, gradient: Sequence[Tensor], streams: Sequence[Tensor | None]
    ) -> Call:
        pieces = tables.gradient_of(gradient)
        listed = self._matrices, self._small_rows
        checksum_at = len(self._arrays.flags.values) - 2 * CHECKSUM_BITS
        arrays = map(address, (*streams, self._arrays.held, workspace, self._equal))
        return Call(*map(address, listed), *map(len, listed), checksum_at, *arrays, pieces)

    def _sum(self, form: _Format, data: Tensor, sums: Sequence[Tensor | None]) -> None:
        transfer = Transfer.from_buffer_copy(form.transfer)
        for stream, own in zip(transfer.streams, sums, strict=True):
            stream.values = address(own)
        transfer.arrived, transfer.stride = address(data), sum(form.sizes)
        transfer.senders = transfer.skipped = len(data) // transfer.stride
        self._transfer(transfer)

    def _transfer(self, transfer: Transfer) -> None:
        *dense, sparse = (one.count for one in transfer.streams)
        self._ops.launch(transfer, -(-sum(dense) // WARPS), "dense_records")
        self._ops.launch(transfer, sparse, "sparse_records")
