"""Time the CUDA kernels through their public calls, beside a copy, torch.topk and CUB.

python benchmarks/gpu/bench_kernels.py --json FILE

The time of a call ends when the GPU is idle. Each begins with other data in the cache. CUB needs
nvcc and the package cuda-cccl.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from gpu import cub_baseline
from gpu.timing import Call, copy_rate, kernels_us, noise, options_of, wall_us
from harness.results import Result, write

from paropt_hpc.kernels import device, few_bits, index_codec, message, quantize, reduce, topk

DENSITIES = (0.001, 0.01, 0.1)
LENGTHS = tuple(10**power for power in range(5, 10))
IN_DETAIL = 10**8  # gets all cases, and the time of each kernel


class Case(NamedTuple):
    """A call, the bytes that it must move, and what restores its input."""

    name: str
    moved: float
    call: Call
    before: Call = lambda: None
    density: float | None = None


def selections(x: Any, density: float, baselines: bool) -> Iterator[Case]:
    """Yield Top-k, and the encoding and decoding of its indices."""
    n, dtype = len(x), device.view(x).dtype
    k = round(density * n)
    out = device.empty(k, np.uint32, x), device.empty(k, dtype, x)
    moved = (n + k) * dtype.itemsize + 4 * k
    yield Case("Top-k", moved, lambda: topk.select(x, k, out=out))
    if baselines:
        yield from baselines_of(x, out[0], moved)
    room = device.empty(index_codec.max_encoded_bytes(n, k), np.uint8, x)
    size = len(data := index_codec.encode(out[0], n))
    yield Case("encode indices", 4 * k + size, lambda: index_codec.encode(out[0], n, out=room))
    yield Case("decode indices", 4 * k + size, lambda: index_codec.decode(data, n, k, out=out[0]))
    yield from nvcomp_case(out[0], 4 * k + size) if baselines else ()
    residual, start = device.empty(n, dtype, x), device.empty(n, dtype, x)
    start[: n // 2], start[n // 2 :] = x[n - n // 2 :], x[: n - n // 2]
    yield Case(
        "Top-k with error feedback",
        moved + 2 * n * dtype.itemsize,
        lambda: topk.select(x, k, residual, out=out),
        lambda: device.required().copy(start, residual),
    )


def baselines_of(x: Any, ours: Any, moved: int) -> Iterator[Case]:
    """Yield the baselines, which must select the magnitudes that we have selected."""
    import torch

    k, magnitudes = len(ours), x.abs()  # torch.topk gets these for free

    def agrees(indices: Any) -> bool:
        found = (magnitudes[one.view(torch.int32)].sort()[0] for one in (indices, ours))
        return torch.equal(*found)

    if not agrees(torch.topk(magnitudes, k).indices.int()):
        raise RuntimeError("torch.topk has selected other entries")
    yield Case("torch.topk", moved, lambda: torch.topk(magnitudes, k, sorted=False))
    if x.dtype == torch.float32:
        try:
            select = cub_baseline.sorted_topk(x, k)
        except OSError as error:
            print(f"CUB is left out: {error}")
            return
        if not agrees(torch.as_tensor(select(), device=x.device)):
            raise RuntimeError("CUB has selected other entries")
        yield Case("CUB and a sort", moved, select)


def nvcomp_case(indices: Any, moved: int) -> Iterator[Case]:
    """Yield nvCOMP's decoding of the same indices, if that package is installed."""
    try:
        from nvidia import nvcomp
    except ImportError:
        return
    codec = nvcomp.Codec(algorithm="Cascaded", data_type="<u4")
    packed = codec.encode(nvcomp.as_array(device.vector(indices)))
    yield Case("nvCOMP's decoding", moved, lambda: codec.decode(packed))


def quantizers(x: Any) -> Iterator[Case]:
    """Yield the passes of a step in 4 bits between two nodes, with the squares of such a step."""
    n, width = len(x), device.view(x).dtype.itemsize
    square, mean = device.empty(few_bits.padded(n), np.uint16, x), device.empty_like(x)
    size = few_bits.nbytes(n, 4)
    both, one = device.empty(2 * size, np.uint8, x), device.empty(size, np.uint8, x)
    device.clear(square)
    for _ in range(3):
        for sent in both[:size], both[size:]:
            few_bits.encode(x, None, square, 4, sent)
        few_bits.decode(both, square, 4, 0.5, mean)
    moved = (width + 2) * n + size
    yield Case("encode 4 bits", moved, lambda: few_bits.encode(x, None, square, 4, one))
    moved = (width + 4) * n + 2 * size
    yield Case("decode 4 bits", moved, lambda: few_bits.decode(both, square, 4, 0.02, mean))
    yield Case(
        "combine 4 bits", 2 * n + 3 * size, lambda: few_bits.combine(both, None, square, 4, one)
    )


def sums(x: Any) -> Iterator[Case]:
    """Yield the sum of two vectors, and the kernel with which the ring adds what has arrived."""
    n, total = len(x), device.empty_like(x)
    device.required().copy(x, total)
    yield Case("add", 12 * n, lambda: reduce.add(total, x))
    terms = (0, 2, 0, 0, 1)
    yield Case("the ring's sum", 12 * n, lambda: device.required().sum_rows(total, x, terms, 2))


def others(x: Any) -> Iterator[Case]:
    """Yield whole messages, and the value types."""
    n, dense = len(x), device.empty_like(x)
    device.clear(dense)
    indices, values, _ = topk.select(x, k := n // 100)
    room = device.empty(message.max_bytes(n, k, np.float32), np.uint8, x)
    size = len(sent := message.encode(indices, values, n))
    yield Case("encode a message", 8 * k + size, lambda: message.encode(indices, values, n, room))
    yield Case("add a message", 8 * k + size, lambda: message.decode_add(sent, dense))
    for kind in "bfloat16", "int8", "qsgd4", "two_bit":
        moved = 4 * n + len(out := quantize.encode(x, kind).data)
        yield Case(f"encode {kind}", moved, lambda k=kind, o=out: quantize.encode(x, k, out=o))
        yield Case(f"decode {kind}", moved, lambda k=kind, o=out: quantize.decode(o, k, n, dense))


def cases_of(data: str, x: Any, *, small: bool) -> Iterator[Case]:
    """Yield all cases for a vector."""
    for density in DENSITIES:
        yield from (one._replace(density=density) for one in selections(x, density, not small))
    yield from quantizers(x)
    if data == "float32":
        yield from sums(x)
        yield from others(x) if small or len(x) == IN_DETAIL else ()


def vectors(*, small: bool) -> Iterator[tuple[str, Any]]:
    """Yield noise of all lengths and in bfloat16, and a gradient from a training."""
    for n in [40_000] if small else LENGTHS:
        yield "float32", noise(n, small=small)
    if small:
        return
    import torch
    from gpu import gpt

    yield "bfloat16", noise(IN_DETAIL, small=False).bfloat16()
    with torch.device("cuda"):
        model = gpt.Gpt(gpt.GPT2_SMALL)
    optimizer = gpt.adamw(model, 1e-4)
    for rows in gpt.text_rows(gpt.GPT2_SMALL, 200_000).cuda().split(8)[:20]:
        optimizer.zero_grad()
        model(rows).backward()
        optimizer.step()
    yield "GPT-2's gradient", torch.cat([one.grad.flatten() for one in model.parameters()])


def measured(case: Case, x: Any, evict: Call, repeats: int) -> Result:
    """Return the times of a case, and for some lengths those of its kernels."""

    def before() -> None:
        case.before()
        evict()

    row = {"case": case.name, "n": len(x), "density": case.density, "bytes": case.moved}
    row["wall_us"] = wall_us(case.call, before, repeats)
    return row | {"kernels_us": kernels_us(case.call, before) if 10**7 <= len(x) < 10**9 else {}}


def main() -> None:
    """Measure all cases on the current GPU."""
    options = options_of(__doc__)
    small, rows = options.small, []
    rate = copy_rate(1 << (16 if small else 31))
    other = noise(1 << (10 if small else 25), small=small)  # twice the cache
    for data, x in vectors(small=small):
        for case in cases_of(data, x, small=small):
            rows.append(row := {"data": data} | measured(case, x, other.sum, 1 if small else 11))
            share, name = case.moved / row["wall_us"] / rate, f"{case.name} {case.density or ''}"
            print(f"{data:16} {len(x):7.0e} {name:32} {row['wall_us']:8.0f} us {share:4.0%}")
        write(options.json, {"copy_bytes_per_us": rate, "rows": rows})


if __name__ == "__main__":
    main()
