"""Compares all CUDA kernels of `compress_gradients` with the host, on difficult gradients."""

import itertools
import math
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from paropt_hpc._util.tensors import as_array
from paropt_hpc.errors import ParoptError
from paropt_hpc.exchange.low_rank.bit_budget import DENSE, Layout, Stack
from paropt_hpc.exchange.low_rank.codec import Codec, Messages
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.quantized.quantizer import SURGE, WITH_FEEDBACK
from paropt_hpc.exchange.reduce_scatter import cut
from paropt_hpc.kernels import rng
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.few_bits import BITS, ROW, nbytes, padded
from paropt_hpc.torch.compression.cuda.codec import KernelOperations
from paropt_hpc.torch.compression.cuda.launch import LETTERS, KernelPasses
from paropt_hpc.torch.compression.plain_torch import TorchPasses
from paropt_hpc.torch.streams import streams_of

_MAX_WARPS = 64  # that the kernels start on a multiprocessor
_CHECKED_ENTRIES = 9 * ROW + 7  # more than one block of threads, and a last row that is not full
# Several tiles with the most directions, a stack, a side without any, and small parameters.
_LAYOUT = Layout(
    [Stack((2291,), 131, 150, 18, 14), Stack((7, 674), 23, 29, 1, 2), Stack((1341,), 5, 130, 0, 1)],
    [slice(0, 7), slice(1991, 2291)],
)
# The type, the entries kept of a block, and the streams of each message.
_STEPS = (
    (torch.float32, DENSE.kept, [range(4)]),
    (torch.float16, 300, [range(4)]),
    (torch.bfloat16, 37, [range(3)]),
    (torch.float32, 1000, [range(3), range(3, 4)]),
)


def check_kernels(passes: KernelPasses, device: torch.device) -> None:
    """Raise ParoptError unless all results are right."""
    # Plain PyTorch runs on the host here, where the tests hold it to the reference.
    host = torch.device("cpu")
    for bits, dtype in itertools.product(BITS, LETTERS):
        found = _results(passes, device, bits, dtype)
        expected = _results(TorchPasses(host), host, bits, dtype)
        for (name, own), (_, plain) in zip(found, expected, strict=True):
            if not torch.allclose(own.cpu().float(), plain.float(), 0, 0, equal_nan=True):
                raise ParoptError(f"{name} differs from plain PyTorch at {bits} bits for {dtype}")
    _check_long_vector(passes, device)
    both = map(_top_k_results, (KernelOperations(device, passes), Operations()))
    for (name, own), (_, native) in zip(*both, strict=True):
        if _bytes_of(own) != _bytes_of(native):
            raise ParoptError(f"{name} of low-rank plus Top-k differs from that of the CPU")


def _check_long_vector(passes: KernelPasses, device: torch.device) -> None:
    """Raise unless copies of a row give equal results, where each warp takes several rows."""
    multiprocessors = streams_of(device).get_device_properties(device).multi_processor_count
    rows = multiprocessors * _MAX_WARPS + 1
    gradient = _hard_gradients()[0, 0, :ROW].to(device).repeat(rows)
    square, size = passes.zeros(len(gradient)), nbytes(len(gradient), 4)
    message, combined = passes.buffer(0, size), passes.buffer(1, size)
    passes.encode([gradient], None, square, 4, message)
    passes.combine(message, None, square, 4, combined)
    passes.decode(combined, square, 4, 0.3, [gradient])
    if not all((one.view(rows, -1) == one.view(rows, -1)[0]).all() for one in (gradient, square)):
        raise ParoptError("equal rows of a long vector give different results")


def _results(
    passes: TorchPasses, device: torch.device, bits: int, dtype: torch.dtype
) -> Iterator[tuple[str, Tensor]]:
    """Yield all that the passes write in three steps of two ranks, with the name of the pass."""
    n, size = padded(_CHECKED_ENTRIES), nbytes(_CHECKED_ENTRIES, bits)
    square, messages, combined = passes.zeros(n), passes.buffer(0, 3 * size), passes.buffer(1, size)
    *residuals, owned = (passes.zeros(n) if bits in WITH_FEEDBACK else None for _ in range(3))
    messages.zero_()  # the third stays so: a sum of three numbers would depend on their order
    for step, gradients in enumerate(_hard_gradients().to(dtype).to(device)):
        for gradient, residual, out in zip(gradients, residuals, messages.chunk(3), strict=False):
            passes.encode(gradient.split(2 * ROW), residual, square, bits, out)
        yield from (("encode", one) for one in (messages, *residuals) if one is not None)
        passes.combine(messages, owned, square, bits, combined)
        yield from (("combine", one) for one in (combined, owned) if one is not None)
        mean = gradients[0].split(4 * ROW)
        passes.decode(combined if step % 2 else messages, square, bits, 0.3, mean, surge=SURGE)
        yield from (("decode", one) for one in (gradients[0], square))


def _hard_gradients() -> Tensor:
    """Return gradients for three steps and two ranks, with zeros, outliers and sudden changes."""
    generator = torch.Generator().manual_seed(0)  # the script's random numbers stay as they are
    shape = 3, 2, _CHECKED_ENTRIES
    values = torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu") ** 3
    values[:, :, 100:300] = 0
    values[2, :, 4 * ROW : 6 * ROW] /= 1000
    values[1, :, 6 * ROW : 8 * ROW] *= 30
    values[2, 0, 400], values[2, 1, 600], values[2, 1, 800] = math.nan, math.inf, 6e4
    return values


def _top_k_results(ops: Operations) -> Iterator[tuple[str, Array]]:
    """Yield all that the five calls write in some steps, with its name."""
    arrays = Codec(ops, _LAYOUT, holds=True)
    codec = arrays.fastest()
    for step, (dtype, kept, messages) in enumerate(_STEPS):
        pieces = _hard_matrices(step).to(dtype).tensor_split((674, 1991, 2291)[:step])
        gradient = [as_array(one) if ops.xp is np else ops.placed(one).clone() for one in pieces]
        codec.project(gradient)
        yield from (("the projection", one.values) for one in arrays.streams)
        now, *late = (_exchanged(ops, codec, arrays, one, kept) for one in messages)
        yield from (("a message", one.data) for one in (now, *late))
        yield "the checksum", codec.decode(now, late[0] if late else None, 3, 0.3, gradient)
        yield from (("the mean", one) for one in (*gradient, arrays.held))
        codec.update_subspace(0.2, [] if step % 2 else gradient)
        ops.complete(codec)
        yield from (("the state", x) for one in arrays.matrices for x in one.state().values())


def _exchanged(ops: Operations, codec: Codec, arrays: Codec, streams: range, kept: int) -> Messages:
    """Pack three messages; the last has the second shard combined from the other two."""
    records = [(len(one.starts) - 1) * (i in streams) for i, one in enumerate(arrays.streams)]
    form = codec.format([[0, n // 3, 2 * n // 3, n] for n in records], DENSE._replace(kept=kept))
    data = ops.zeros((3, sum(form.sizes)), "uint8")
    for out, owned in zip(data, (None, None, 1), strict=True):
        codec.pack(form, owned, out)
    first, second, own = (cut(one, form.sizes)[1] for one in data)
    codec.combine(form, 1, ops.xp.concatenate([first, own, second]), own)
    return Messages(form, data.reshape(-1))


def _hard_matrices(step: int) -> Tensor:
    """Return a gradient with ties and idle rows; later with an unused matrix, and an overflow."""
    values = rng.philox(0, "selftest", step).integers(-9, 10, _LAYOUT.entries()) ** 3 / 7
    values[3000:3400] = 0
    values[7:674] *= (1, 0, 1, 1e-3)[step]
    values[700] = (1, 6e4, math.inf, math.nan)[step]
    return torch.from_numpy(values)


def _bytes_of(array: Array) -> bytes:
    """Return the values as float32; processors differ in the bits of a NaN."""
    x = np.float32(array.cpu().float().numpy() if isinstance(array, Tensor) else array)
    return np.where(np.isnan(x), np.float32("nan"), x).tobytes()
