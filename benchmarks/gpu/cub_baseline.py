"""Compiles cub_topk.cu for the current GPU, once, and calls it.

python benchmarks/gpu/cub_baseline.py
"""

import ctypes
import functools
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.kernels import device

SOURCE = Path(__file__).with_name("cub_topk.cu")
CACHE = Path(__file__).parents[2] / "build" / "benchmarks"


def compiled(capability: int) -> Path:
    """Return the library for a compute capability such as 90; raise OSError with the remedy."""
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:12]
    if (library := CACHE / f"cub_topk-{capability}-{digest}.so").exists():
        return library
    folders = (Path(folder, "cuda/cccl/headers/include") for folder in sys.path)
    if not (headers := next(filter(Path.is_dir, folders), None)):
        raise OSError("the headers of CUB are missing; pip install cuda-cccl")
    home = os.environ.get("CUDA_HOME", "/usr/local/cuda")
    if not (nvcc := shutil.which("nvcc", path=f"{home}/bin") or shutil.which("nvcc")):
        raise OSError("nvcc is missing; set CUDA_HOME")
    CACHE.mkdir(parents=True, exist_ok=True)
    command = [nvcc, "-std=c++17", "-O3", f"-arch=sm_{capability}", "-shared", "-Xcompiler=-fPIC"]
    command += [f"-I{headers}", str(SOURCE), "-o", f"{library}.new"]
    if (built := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        raise OSError(f"nvcc has failed: {built.stderr[-500:]}")
    return Path(f"{library}.new").rename(library)


@functools.cache
def library() -> ctypes.CDLL:
    """Load it for the current GPU."""
    major, minor = device.devices()[device.required().current_device()].capability
    return ctypes.CDLL(str(compiled(10 * major + minor)))


def sorted_topk(x: Any, k: int) -> Callable[[], device.DeviceArray]:
    """Return a call that enqueues the selection from float32, and returns the indices."""
    select, size = library().cub_topk, ctypes.c_size_t()
    out, given = device.DeviceArray(4 * k, np.uint32), device.view(x)
    arguments = ctypes.byref(size), ctypes.c_void_p(given.pointer), ctypes.c_uint32(given.size)
    arguments += ctypes.c_uint32(k), ctypes.c_void_p(out.pointer)
    select(None, *arguments)
    temp, indices = device.DeviceArray(size.value, np.uint8), out[k : 2 * k]

    def call() -> device.DeviceArray:
        if status := select(ctypes.c_void_p(temp.pointer), *arguments):
            raise RuntimeError(f"CUB has failed with CUDA error {status}")
        return indices

    return call


if __name__ == "__main__":
    library()
