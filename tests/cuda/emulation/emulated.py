"""Builds the CUDA kernels for the CPU, for the tests.

The sources are those of the package; the header of the CUDA runtime is the one beside this file.
The binaries stay in build/emulated until a source changes.
"""

import fcntl
import functools
import hashlib
import importlib.util
import os
import shutil
import subprocess
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

EMULATION = Path(__file__).parent
ROOT = EMULATION.parents[2]
SOURCES = [*sorted((ROOT / "csrc/cuda").glob("*.cu")), ROOT / "csrc" / "bindings" / "cuda.cpp"]
CXX = os.environ.get("CXX", "g++")
FLAGS = ["-std=c++17", "-O1", "-ffp-contract=off", "-fno-strict-aliasing", "-Wno-unknown-pragmas"]
FLAGS += [f"-I{EMULATION}", f"-I{ROOT / 'csrc'}"]


def compiler_or_skip():
    if shutil.which(CXX) is None:
        pytest.skip(f"the emulation needs a C++ compiler, and {CXX} was not found")


def folder_for(*what):
    """Return the build folder for these flags and the current sources."""
    digest = hashlib.sha256(repr(what).encode())
    headers = [*ROOT.glob("csrc/**/*.hpp"), *ROOT.glob("csrc/cuda/*.cuh"), *EMULATION.glob("*.h")]
    for path in sorted([*SOURCES, *headers, *EMULATION.rglob("*.?pp")]):
        digest.update(path.read_bytes())
    folder = ROOT / "build" / "emulated" / digest.hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def build_once(target, arguments):
    """Run the compiler unless the target exists; concurrent calls wait."""
    with target.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            made = target.with_suffix(".new")
            subprocess.run([CXX, *arguments, "-o", made], check=True)
            made.rename(target)
    return target


def compile_all(sources, flags, target):
    """Compile the sources, two at a time, and link them."""

    def compile_one(source):
        # The bindings compute nothing, and optimising pybind11 takes long.
        own = [*flags, "-O0"] if source.parent.name == "bindings" else flags
        return build_once(target.parent / f"{source.name}.o", [*own, "-x", "c++", "-c", source])

    with ThreadPoolExecutor(2) as pool:
        build_once(target, [*flags, *pool.map(compile_one, sources)])


def vector_flags():
    """Return this processor's vector instructions, on which the interpreter runs a warp's lanes."""
    known = Path("/proc/cpuinfo").read_text().split()
    wanted = "avx2", "bmi2", "fma", "avx512f", "avx512bw", "avx512dq", "avx512vl"
    return [f"-m{name}" for name in wanted if name in known]


def emulated_driver():
    """Build the stand-in for NVIDIA's driver, and return its path."""
    compiler_or_skip()
    flags = [*FLAGS, "-O3", "-shared", "-fPIC", "-fno-gnu-unique", "-fno-semantic-interposition"]
    flags += vector_flags()
    return build_once(folder_for(flags) / "libcuda.so.1", [*flags, EMULATION / "driver.cpp"])


@functools.cache
def emulated_module():
    """Build and load the module of CUDA kernels for the CPU."""
    import pybind11

    compiler_or_skip()
    flags = [*FLAGS, "-shared", "-fPIC", "-fvisibility=hidden", "-fno-gnu-unique"]
    flags += [f"-I{pybind11.get_include()}", f"-I{sysconfig.get_path('include')}"]
    path = folder_for(flags) / "_cuda.so"
    compile_all(SOURCES, flags, path)
    spec = importlib.util.spec_from_file_location("_cuda", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
