"""The five calls of low-rank plus Top-k as launches of ``csrc/cuda/low_rank.cuh``.

Their number depends neither on the matrices of a chunk nor on the ranks. Only the first step of
each kind copies anything from the host.

An orthonormal basis occupies one multiprocessor for long, and is not needed before the next step.
So the subspace iterations of all chunks wait for each other, and then run side by side, as many
at a time as fit into a bounded workspace.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from ctypes import Structure, c_float, c_uint64
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paropt_hpc.exchange.low_rank.bit_budget import CHECKSUM_BITS, Stack
from paropt_hpc.exchange.low_rank.codec import Codec
from paropt_hpc.exchange.low_rank.matrices import Matrices
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.few_bits import ROW
from paropt_hpc.kernels.gpu.driver import MAX_PIECES, WARPS
from paropt_hpc.kernels.subspace import SEGMENT
from paropt_hpc.torch.compression.cuda.launch import LETTERS, KernelPasses, address
from paropt_hpc.torch.compression.plain_torch import DAMAGED, TorchOperations

_NOTES, _ALIGNMENT = 6, 32  # in float32 entries
MAX_JOINT_WORKSPACE = 1 << 25  # likewise; GPT-2 small needs less for all its chunks
_PerPiece = c_uint64 * MAX_PIECES

_HALVES = 1, 2  # the stages of a subspace iteration


def _words(names: str) -> list[tuple[str, Any]]:
    return [(name, c_uint64) for name in names.split()]


class Gradient(Structure):
    """Pieces that count as one vector."""

    _fields_ = ("type", c_uint64), ("starts", _PerPiece), ("pieces", _PerPiece)


class Call(Structure):
    """The argument of the kernels for matrices."""

    _fields_ = (
        *_words("matrices small_rows matrix_count small_count checksum_at"),
        *_words("small coefficients flags residual held workspace equal"),
        ("gradient", Gradient),
        *_words("stage is_late"),
        ("ranks", c_float),
        ("rate", c_float),
    )


class Stream(Structure):
    """A vector and its records."""

    _fields_ = _words("values starts bounds offsets records first count")


class Transfer(Structure):
    """The argument of the kernels for messages."""

    _fields_ = (
        ("streams", Stream * 4),
        *_words("shards kept arrived senders stride skipped out origin intact"),
    )


class MatrixTable(NamedTuple):
    """A row for each matrix; the tiles of all, and the entries of their workspace."""

    rows: Tensor
    tiles: int
    workspace: int


def matrix_table(ops: TorchOperations, codecs: Sequence[Codec], *, projects: bool) -> MatrixTable:
    """Describe matrices whose state is in contiguous tensors.

    Unless the table `projects` whole matrices, which only that of one chunk can, it needs far less
    workspace.
    """
    rows = []
    firsts = np.zeros(4, np.int64)
    end = 0
    for codec in codecs:
        summed = address(codec.summed)
        for matrices in codec.matrices:
            stack = matrices.stack
            (down, across), lengths = _tiles(stack), _workspace(stack, projects)
            for number, start in enumerate(stack.starts):
                *places, end = accumulate(lengths, initial=end)
                rows.append([*_state(matrices, number), summed, start, *firsts, *places])
                firsts += stack.entries, stack.coefficients, stack.flags, down * across
                summed += stack.coefficients * codec.summed.itemsize
    return MatrixTable(ops.placed(np.array(rows, np.int64)), int(firsts[-1]), end)


def _groups(codecs: Sequence[Codec]) -> Iterator[Sequence[Codec]]:
    """Yield consecutive codecs whose subspace iterations fit into the workspace, or single ones."""
    first = used = 0
    for number, codec in enumerate(codecs):
        stacks = [matrices.stack for matrices in codec.matrices]
        needed = sum(len(one.starts) * sum(_workspace(one, projects=False)) for one in stacks)
        if number > first and used + needed > MAX_JOINT_WORKSPACE:
            yield codecs[first:number]
            first = number
            used = 0
        used += needed
    yield codecs[first:]


def gradient_of(pieces: Sequence[Tensor]) -> Gradient:
    """Describe up to `MAX_PIECES` vectors of one type."""
    if not pieces:
        return Gradient()
    *starts, end = accumulate(map(len, pieces), initial=0)
    starts += [end] * (MAX_PIECES - len(pieces))
    return Gradient(ord(LETTERS[pieces[0].dtype]), tuple(starts), tuple(map(address, pieces)))


def small_rows(small: Sequence[slice]) -> NDArray[np.int64]:
    """Return the start and the length of each row of the small parameters."""
    rows = [
        (at, min(ROW, one.stop - at)) for one in small for at in range(one.start, one.stop, ROW)
    ]
    return np.array(rows, np.int64)


def _state(matrices: Matrices, number: int) -> Iterator[int]:
    for side in matrices.rows, matrices.columns:
        _, rank, n = side.basis.shape
        arrays = side.pattern, side.unit, side.change, side.idle, side.basis, side.images
        yield from (n, rank, *(one[number].data_ptr() for one in arrays))
    for one in matrices.level, matrices.usable, matrices.holding, *matrices.usual:
        yield one[number].data_ptr()


def _tiles(stack: Stack) -> tuple[int, int]:
    """Return how many tiles a matrix has down and across."""
    return -(-stack.rows // SEGMENT), -(-stack.columns // SEGMENT)


def _workspace(stack: Stack, projects: bool) -> list[int]:
    """Return the lengths of a matrix's notes, magnitudes, projections, images and partial sums."""
    _, m, n, left, right = stack
    down, across = _tiles(stack)
    images = left * m + right * n
    of_tiles = max(left, right, 1) * (across * m + down * n) if projects else 0
    of_segments = (down + across) * (left + right) ** 2
    reflections = 4 * images  # two arrays of float64, in the place of the partial sums
    lengths = _NOTES, m + n, stack.coefficients, images, max(of_tiles, of_segments, reflections)
    return [length + -length % _ALIGNMENT for length in lengths]


class KernelOperations(TorchOperations):
    """Low-rank plus Top-k runs in our kernels, which round as those of the CPU do."""

    def __init__(self, device: torch.device, passes: KernelPasses) -> None:
        super().__init__(device, passes)
        self.launch = passes.launch
        self._waiting: dict[float, list[CudaCodec]] = defaultdict(list)  # by their rate
        self._tables: list[MatrixTable] = []
        self._tokens: list[object] = []  # of the codecs in `_tables`, which do not keep them alive

    def accelerated(self, codec: Codec) -> "CudaCodec":
        """Return the kernels for the state of an array codec."""
        return CudaCodec(self, codec)

    def put_off(self, codec: "CudaCodec", rate: float) -> None:
        """Note a step of subspace iteration with the coefficients of the mean."""
        self._waiting[rate].append(codec)

    def complete(self, codec: Any) -> None:
        """See `Operations`; this also completes the steps of the other codecs."""
        for rate in [rate for rate, codecs in self._waiting.items() if codec in codecs]:
            codecs = self._waiting[rate]
            if (tokens := [one.token for one in codecs]) != self._tokens:
                groups = _groups([one.arrays for one in codecs])
                self._tables = [matrix_table(self, one, projects=False) for one in groups]
                self._tokens = tokens
            workspace = self.empty(max(one.workspace for one in self._tables))
            del self._waiting[rate]  # only now, so that a lack of memory loses no step
            for rows, tiles, _ in self._tables:
                call = Call(address(rows), matrix_count=len(rows), workspace=address(workspace))
                self.iterate(call, tiles, rate, "inner", "outer")

    def iterate(self, call: Call, tiles: int, rate: float, *products: str) -> None:
        """Take a step of subspace iteration, whose products these kernels compute."""
        call.rate = rate
        for stage in _HALVES:
            call.stage = stage
            self.launch(call, tiles, *products)
        self.launch(call, 2 * call.matrix_count, "follow")


class _Format(NamedTuple):
    sizes: list[int]  # of the shards
    bounds: Sequence[list[int]]
    offsets: Sequence[Tensor]  # which `transfer` points to
    transfer: Transfer  # of all records


_Messages = tuple[_Format, Tensor]


class CudaCodec:
    """Has the calls of `Codec`, and works on the state of one."""

    def __init__(self, ops: KernelOperations, arrays: Codec) -> None:
        self._ops = ops
        self.arrays = arrays
        self.token = object()
        self._table = matrix_table(ops, [arrays], projects=True)
        self._small_rows = ops.placed(small_rows(arrays.layout.small))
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
                found = self.arrays.streams[i].values, self._starts[i], self._bounds[own]
                transfer.streams[i] = Stream(
                    *map(address, (*found, offsets[i])), own[-1], 0, own[-1]
                )
        self._ops.launch(transfer, 1, "place")
        return _Format(self.arrays.format(bounds, code).sizes, bounds, offsets, transfer)

    def project(self, gradient: Sequence[Tensor]) -> None:
        """Add this rank's gradient to the streams, and flag the checksum of the shared state."""
        workspace, launch = self._ops.empty(self._table.workspace), self._ops.launch
        call = self._call(workspace, gradient, [one.values for one in self.arrays.streams])
        launch(call, self._table.tiles, "measure")
        launch(call, call.matrix_count, "rescale")
        launch(call, self._table.tiles, "project", "add_partials")
        launch(call, self._table.tiles, "find_overlap", "remove_overlap", "deflate")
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
        arrays, empty, launch = self.arrays, self._ops.empty, self._ops.launch
        is_late, (small, _, flags, entries) = not now[0].bounds[-1][-1], arrays.layout.lengths()
        sparse = empty(entries) if late or not is_late else None
        sums = empty(small), arrays.summed, empty(flags), sparse
        workspace = empty(self._table.workspace)
        for messages in (now, late) if late and is_late else (now,):
            self._sum(*messages, sums)
        self._ops.require(self._intact, DAMAGED)
        call = self._call(workspace, out, sums)
        call.is_late, call.ranks, call.rate = is_late, ranks, rate
        launch(call, call.small_count + 1, "scatter")
        launch(call, call.matrix_count, "count_idle")
        launch(call, self._table.tiles, "write_mean", "measure")
        launch(call, call.matrix_count, "update_units")
        return self._equal

    def update_subspace(self, rate: float, mean: Sequence[Tensor]) -> None:
        """Take a step of subspace iteration with the mean, or without it with its coefficients.

        The latter waits for `KernelOperations.complete`.
        """
        if not mean:
            self._ops.put_off(self, rate)
            return
        workspace = self._ops.empty(self._table.workspace)
        call = self._call(workspace, mean, [None] * 4)
        self._ops.iterate(call, self._table.tiles, rate, "project", "add_partials")

    def _call(
        self, workspace: Tensor, gradient: Sequence[Tensor], streams: Sequence[Tensor | None]
    ) -> Call:
        pieces = gradient_of(gradient)
        listed = self._table.rows, self._small_rows
        checksum_at = len(self.arrays.flags.values) - 2 * CHECKSUM_BITS
        arrays = map(address, (*streams, self.arrays.held, workspace, self._equal))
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
