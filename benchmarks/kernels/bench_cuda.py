"""Time the CUDA kernels against cub::DeviceTopK, torch.topk, nvCOMP and copies on the GPU.

python benchmarks/kernels/bench_cuda.py --json FILE

Needs a GPU. Uses the baselines that are installed: torch, nvidia-nvcomp, and cuda-cccl, whose
headers nvcc compiles. The time of a call ends when the GPU has finished.
"""

import argparse
import ctypes
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.timing import Bench, arguments, time_text
from rich.console import Console
from rich.table import Table

from paropt_hpc.comm.gpu.staging import Staging
from paropt_hpc.kernels import device, index_codec, message, quantize, topk
from paropt_hpc.kernels.device import DeviceArray, as_device, as_host, view

Call = Callable[[], object]

CODECS = ("rice", "elias_fano")
VALUES = ("float16", "bfloat16", "int8", "qsgd4", "sign", "two_bit")


def address(array: DeviceArray) -> int:
    """Return the address of an array on the GPU."""
    return view(array).pointer


def copy_of(nbytes: int) -> Call:
    """Return a call that copies on the GPU, and reads and writes so many bytes in total."""
    half = max(1, nbytes // 2)
    source, target = DeviceArray(half, np.uint8), DeviceArray(half, np.uint8)
    cuda = device.required()
    return lambda: cuda.copy(address(target), address(source), half, 0)


def sync(call: Call) -> Call:
    """Return a call that also waits for the GPU."""
    cuda = device.required()

    def run() -> None:
        call()
        cuda.synchronize(0)

    return run


def headers_of_cccl() -> Path | None:
    """Return the folder of cub's headers in the package cuda-cccl."""
    found = importlib.util.find_spec("cuda.cccl") if importlib.util.find_spec("cuda") else None
    if found is None or not found.submodule_search_locations:
        return None
    return Path(found.submodule_search_locations[0]) / "headers" / "include"


def cub_baseline(magnitudes: DeviceArray, k: int) -> dict[str, Call]:
    """Compile cub::DeviceTopK and return it as a call, or nothing if that fails."""
    headers = headers_of_cccl()
    if headers is None:
        print("cub::DeviceTopK is left out: its headers are missing; pip install cuda-cccl")
        return {}
    home = os.environ.get("CUDA_HOME") or os.environ.get("CUDA_PATH") or "/usr/local/cuda"
    if not (nvcc := shutil.which("nvcc", path=f"{home}/bin") or shutil.which("nvcc")):
        print("cub::DeviceTopK is left out: nvcc is missing; set CUDA_HOME")
        return {}
    folder = Path(tempfile.mkdtemp())
    library = folder / "cub_topk.so"
    source = Path(__file__).with_name("cub_topk.cu")
    command = [nvcc, "-std=c++17", "-O3", "-arch=native", "-shared", "-Xcompiler=-fPIC"]
    command += [f"-I{headers}", str(source), "-o", str(library)]
    built = subprocess.run(command, capture_output=True, text=True, check=False)
    if built.returncode != 0:
        print(f"cub::DeviceTopK is left out: nvcc failed\n{built.stderr[-500:]}")
        return {}
    call = ctypes.CDLL(str(library)).cub_topk
    keys, indices = DeviceArray(k, np.float32), DeviceArray(k, np.uint32)
    temp_bytes = ctypes.c_size_t(0)
    pointers = [ctypes.c_void_p(address(a)) for a in (magnitudes, keys, indices)]
    sizes = ctypes.c_uint32(magnitudes.size), ctypes.c_uint32(k)
    status = call(None, ctypes.byref(temp_bytes), *pointers, *sizes)
    if status != 0:
        print(f"cub::DeviceTopK is left out: it failed with CUDA error {status}")
        return {}
    temp = DeviceArray(temp_bytes.value, np.uint8)

    def run() -> None:
        status = call(ctypes.c_void_p(address(temp)), ctypes.byref(temp_bytes), *pointers, *sizes)
        if status != 0:
            raise RuntimeError(f"cub::DeviceTopK failed with CUDA error {status}")

    return {"cub::DeviceTopK": sync(run)}


def torch_baseline(magnitudes: DeviceArray, k: int) -> dict[str, Call]:
    """Return torch.topk, or nothing if torch cannot use the GPU."""
    try:
        import torch
    except ImportError:
        print("torch.topk is left out: torch is missing; pip install torch")
        return {}
    if not torch.cuda.is_available():
        print("torch.topk is left out: this torch cannot use the GPU")
        return {}
    x = torch.as_tensor(magnitudes, device="cuda")
    return {"torch.topk": sync(lambda: torch.topk(x, k, sorted=False))}


def nvcomp_baseline(raw: DeviceArray) -> dict[str, Call]:
    """Return nvCOMP's decoding of the same 32-bit indices, or nothing if it is missing."""
    try:
        from nvidia import nvcomp
    except ImportError:
        print("nvCOMP is left out: it is missing; pip install nvidia-nvcomp-cu12 or -cu13")
        return {}
    codec = nvcomp.Codec(algorithm="Cascaded", data_type="<u4")
    packed = codec.encode(nvcomp.as_array(raw))
    return {"nvCOMP Cascaded": sync(lambda: codec.decode(packed))}


def select(bench: Bench, x: np.ndarray, density: float) -> None:
    """Time the selection, with and without error feedback."""
    n, k = x.size, max(1, round(x.size * density))
    gradient, residual = as_device(x), as_device(np.zeros_like(x))
    out = DeviceArray(k, np.uint32), DeviceArray(k, np.float32)
    magnitudes = as_device(np.abs(x))
    bench.case(
        f"top-k {density:.1%}, n={n:.0e}",
        {"select": sync(lambda: topk.select(gradient, k, out=out))},
        cub_baseline(magnitudes, k) | torch_baseline(magnitudes, k),
        moved=4 * n,
        limit=sync(copy_of(4 * n)),
    )
    bench.case(
        f"top-k {density:.1%} with error feedback, n={n:.0e}",
        {"select": sync(lambda: topk.select(gradient, k, residual, out=out))},
        {},
        moved=12 * n,
        limit=sync(copy_of(12 * n)),
    )


def codecs(bench: Bench, n: int, density: float) -> None:
    """Time encoding and decoding of 32-bit indices."""
    k = max(1, round(n * density))
    positions = np.random.default_rng(1).choice(n, k, replace=False)
    indices = as_device(np.sort(positions).astype(np.uint32))
    decoded = DeviceArray(k, np.uint32)
    for codec in CODECS:
        out = DeviceArray(index_codec.max_encoded_bytes(n, k, codec), np.uint8)
        data = index_codec.encode(indices, n, codec, out)
        bench.case(
            f"{codec} encode {density:.1%}, n={n:.0e}",
            {codec: sync(lambda codec=codec, out=out: index_codec.encode(indices, n, codec, out))},
            {},
            moved=8 * k,
            limit=sync(copy_of(8 * k)),
            bits={codec: 8 * data.size / k},
        )
        bench.case(
            f"{codec} decode {density:.1%}, n={n:.0e}",
            {
                codec: sync(
                    lambda codec=codec, data=data: index_codec.decode(data, n, k, codec, decoded)
                )
            },
            nvcomp_baseline(indices),
            moved=8 * k,
            limit=sync(copy_of(8 * k)),
        )


def values(bench: Bench, x: np.ndarray) -> None:
    """Time encoding and decoding of every value type."""
    on_gpu, decoded = as_device(x), DeviceArray(x.size, np.float32)
    residual = as_device(np.zeros_like(x))
    for kind in VALUES:
        nbytes = quantize.encoded_bytes(kind, x.size)
        out = DeviceArray(nbytes, np.uint8)
        calls = {
            "encode": lambda kind=kind, out=out: quantize.encode(on_gpu, kind, out=out),
            "decode": lambda kind=kind, out=out: quantize.decode(out, kind, x.size, decoded),
        }
        for name, call in calls.items():
            bench.case(
                f"{kind} {name}, n={x.size:.0e}",
                {name: sync(call)},
                {},
                moved=4 * x.size + nbytes,
                limit=sync(copy_of(4 * x.size + nbytes)),
            )
        bench.case(
            f"{kind} encode with error feedback, n={x.size:.0e}",
            {
                "encode": sync(
                    lambda kind=kind, out=out: quantize.encode(on_gpu, kind, residual, out=out)
                )
            },
            {},
            moved=12 * x.size + nbytes,
            limit=sync(copy_of(12 * x.size + nbytes)),
        )


def messages(bench: Bench, x: np.ndarray, density: float) -> None:
    """Time a whole message: selection, encoding, and adding it to a dense vector."""
    n, k = x.size, max(1, round(x.size * density))
    gradient, dense = as_device(x), as_device(np.zeros_like(x))
    out = DeviceArray(k, np.uint32), DeviceArray(k, np.float32)
    data = DeviceArray(message.max_bytes(n, k, np.float32), np.uint8)
    chosen = topk.select(gradient, k, out=out)
    encoded = message.encode(chosen.indices, chosen.values, n, data)
    bench.case(
        f"message {density:.1%}, n={n:.0e}",
        {
            "encode": sync(lambda: message.encode(chosen.indices, chosen.values, n, data)),
            "decode_add": sync(lambda: message.decode_add(encoded, dense)),
        },
        {},
        moved=8 * k,
        limit=sync(copy_of(8 * k)),
    )


def staging(bench: Bench, x: np.ndarray) -> None:
    """Time copying a vector to pinned memory and back, in segments and all at once."""
    on_gpu, segments = as_device(x), Staging()
    pinned, target = device.pinned(x.size, np.float32), view(on_gpu)

    def at_once() -> None:
        as_host(on_gpu, pinned)
        device.required().copy_to_device(target.pointer, pinned, 0)

    bench.case(
        f"to the host and back, n={x.size:.0e}",
        {"segments": lambda: segments.run(target, target, lambda segment: None)},
        {"at once": at_once},
        moved=8 * x.size,
    )


def summary(bench: Bench) -> None:
    """Print the median of each case, and its ratios to a copy and to the best baseline."""
    table = Table(
        "", "median", "share of copy", "best baseline", title=f"CUDA kernels, {bench.extra['gpu']}"
    )
    ratios = {ratio["case"]: ratio for ratio in bench.ratios}
    for row in bench.rows:
        if row.baseline:
            continue
        ratio = ratios.get(row.case)
        table.add_row(
            f"{row.case}: {row.candidate}",
            time_text(row.median_s),
            "" if row.share_of_bandwidth is None else f"{row.share_of_bandwidth:.0%}",
            "" if ratio is None else f"{ratio['ratio']:.2f} x {ratio['best_baseline']}",
        )
    Console().print(table)


def main() -> None:
    """Measure all subjects on the current GPU."""
    parser: argparse.ArgumentParser = arguments(__doc__)
    parser.add_argument("--n", type=int, default=10**8, help="entries of the vector")
    options = parser.parse_args()
    if device.count() == 0:
        sys.exit(f"bench_cuda.py needs a GPU: {device.why_none()}")
    bench = Bench("cuda", options.repeats)
    bench.extra["gpu"] = device.devices()[0].name
    x = np.random.default_rng(0).standard_normal(options.n, dtype=np.float32)
    for density in (0.001, 0.01, 0.1):
        select(bench, x, density)
        codecs(bench, options.n, density)
    values(bench, x)
    messages(bench, x, 0.01)
    staging(bench, x)
    bench.finish(options)
    summary(bench)


if __name__ == "__main__":
    main()
