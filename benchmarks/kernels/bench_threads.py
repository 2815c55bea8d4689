"""Each kernel on a vector of 30 million entries, with one thread and with all cores.

    python benchmarks/kernels/bench_threads.py --json FILE

Sparse vectors hold 1 % or 10 % of the entries. The first two rows only read and add vectors: a
kernel that waits for the memory gains no more than they do.
"""

import os
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.timing import Bench, arguments

from paropt_hpc.experiments.bench.cases import using_threads
from paropt_hpc.experiments.bench.timing import Call
from paropt_hpc.kernels import backend, index_codec, message, quantize, reduce, topk
from paropt_hpc.train import AdamW

N = 30_000_000


def dense_kernels(x: np.ndarray, y: np.ndarray) -> Iterator[tuple[str, Call]]:
    """Yield the kernels that read `x`, and may write `y`."""
    yield "read the memory", partial(backend.native_module().read_all, x)
    yield "add two vectors", partial(reduce.add, y, x)
    for kind in "int8", "qsgd4":
        data = quantize.encode(x, kind).data
        yield f"quantize {kind}", partial(quantize.encode, x, kind, out=data)
        yield f"dequantize {kind}", partial(quantize.decode, data, kind, N, y)
    yield "AdamW", partial(AdamW(1e-3, weight_decay=0.1).update, y, x)


def sparse_kernels(x: np.ndarray, y: np.ndarray, k: int) -> Iterator[tuple[str, Call]]:
    """Yield the kernels for the k largest entries of `x`."""
    indices, values = topk.select(x, k)[:2]
    yield "Top-k", partial(topk.select, x, k, out=(indices.copy(), values.copy()))
    yield "threshold", partial(topk.threshold, x, float(abs(values).min()))
    for codec in "rice", "elias_fano", "packed", "bitmap":
        room = np.zeros(index_codec.max_encoded_bytes(N, k, codec), np.uint8)
        encode = partial(index_codec.encode, indices, N, codec, room)
        yield f"encode {codec}", encode
        yield f"decode {codec}", partial(index_codec.decode, encode(), N, k, codec, indices.copy())
    room = np.zeros(message.max_bytes(N, k, np.float32), np.uint8)
    yield "message.encode", (encode := partial(message.encode, indices, values, N, room))
    yield "message.decode_add", partial(message.decode_add, encode(), y)
    workspace = np.tile(indices, 4), np.tile(values, 4)
    yield "message.decode_sum", partial(message.decode_sum, 4 * [encode()], y, 1, workspace)
    yield "scatter_add", partial(reduce.scatter_add, y, indices, values)


def main() -> None:
    """Time the kernels."""
    options, cores = arguments(__doc__).parse_args(), len(os.sched_getaffinity(0))
    bench = Bench("threads", options.repeats)
    x, y = np.random.default_rng(0).standard_normal((2, N), np.float32)
    kinds = {f"{percent} %": sparse_kernels(x, y, N * percent // 100) for percent in (1, 10)}
    for kind, kernels in ({"dense": dense_kernels(x, y)} | kinds).items():
        for name, call in kernels:
            ours, one = ({f"{count} thread(s)": using_threads(count)(call)} for count in (cores, 1))
            bench.case(f"{name}, {kind}", ours, one, moved=4 * N)
    bench.finish(options)


if __name__ == "__main__":
    main()
