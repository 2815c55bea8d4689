"""Installs CuPy and Numba's CUDA target, and builds the runtime and the modules that link to it.

Each product is filed under a digest of its inputs, so checkouts can share the folder.
"""

import fcntl
import hashlib
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pybind11

HERE = Path(__file__).resolve().parent
CSRC = HERE.parents[2] / "csrc"
MEMORY = runpy.run_path(str(CSRC / "free_memory.py"))
CACHE = Path(os.environ.get("EMULATED_CACHE", CSRC.parent / "build/emulated/runtime"))

# All are pinned: another version may make calls that the runtime lacks.
CUPY = "14.2.0"  # from 14.3 on, it calls the runtime inside cuda-bindings, which we cannot replace
PACKAGES = [f"cupy-cuda13x=={CUPY}", "numba-cuda==0.30.4", "cuda-bindings==13.5.1"]
PACKAGES += ["cuda-core==1.3.1", "cuda-pathfinder==1.10.2", "Cython==3.2.9"]
PACKAGES += ["numpy==2.4.6"]  # numba-cuda needs row_stack, which NumPy 2.5 has removed
FOR_REAL_GPUS = ["nvidia-cublas==13.*", "nvidia-nccl-cu13"]
TOOLKIT = ["cuda-nvcc", "cuda-crt", "cuda-runtime", "cuda-cccl", "cuda-profiler-api", "nvvm"]

PIP = [sys.executable, "-m", "pip", "--quiet"]
CXX = [os.environ.get("CXX", "g++"), "-std=c++17", "-fPIC"]
PYTHON_HEADERS = [f"-I{pybind11.get_include()}", f"-I{sysconfig.get_path('include')}"]
# The arithmetic of setup.py, but as plain PTX. Only the host's code is left unoptimized.
NVCC_FLAGS = ["-std=c++17", "-fmad=false", "-Xcompiler=-fPIC", "--no-compress"]
NVCC_FLAGS += ["-gencode=arch=compute_75,code=compute_75"]
# The sources of a unit are compiled at once, since their headers take most of the time.
UNITS = {
    "-O2": ["kernels.cpp", "cublas.cpp"],
    "-O0": ["runtime_api.cpp", "driver_api.cpp", "nccl.cpp", "mpi.cpp", "controls.cpp"],
}
# Likewise for nvcc. The private names of these must differ; any other source is compiled alone.
CUDA_UNITS = [
    ["delta", "few_bits", "gossip", "low_rank", "low_rank_messages"],
    ["quantize", "device", "message", "pack", "sum_rows", "survey"],
]
OTHER_NAMES = ["libcudart.so.13", "libcublas.so.13", "libcublasLt.so.13", "libnccl.so.2"]
OTHER_NAMES += ["libnvJitLink.so.13"]  # without functions, or Numba would link to machine code


def run(*command: object, **variables: str) -> str:
    """Return the output of a command; if it fails, end with its messages."""
    words = list(map(str, command))
    done = subprocess.run(words, env=os.environ | variables, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(words)}\n{done.stdout}{done.stderr}")
    return done.stdout


def cached(name: str, inputs: object, make: Callable[[Path], object]) -> Path:
    """Return the folder that `make` has filled for these inputs; concurrent calls wait."""
    digest = hashlib.sha256(repr((inputs, sysconfig.get_config_var("SOABI"))).encode())
    folder = CACHE / f"{name}-{digest.hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with Path(f"{folder}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            sys.stderr.write(f"preparing {name}\n")
            unfinished = Path(f"{folder}.new")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            make(unfinished)
            unfinished.rename(folder)
    return folder


def texts(sources: Iterable[Path]) -> list[str]:
    """Return the text of the sources, and of the project's headers that they include."""
    found, left = {}, list(sources)
    while left:
        if (path := left.pop().resolve()) not in found and path.exists():
            found[path] = path.read_text(encoding="utf-8")
            names = re.findall(r'#include "(.*?)"', found[path])
            left += [folder / name for name in names for folder in (path.parent, CSRC)]
    return list(found.values())


def installed(name: str, requirements: list[str]) -> Path:
    """Return a folder with these packages. Other tests must not find them in the environment."""
    install = [*PIP, "install", "--no-compile", "--no-deps", *requirements, "--target"]
    return cached(name, requirements, lambda folder: run(*install, folder))


def toolkit() -> Path:
    """Return the folder of CUDA 13.0: this machine's, or else PyPI's."""
    home = Path(os.environ.get("CUDA_HOME", "/usr/local/cuda"))
    nvcc, header = home / "bin/nvcc", home / "include/cuda_profiler_api.h"
    if nvcc.exists() and header.exists() and "release 13.0" in run(nvcc, "--version"):
        return home
    return installed("nvcc", [f"nvidia-{part}==13.0.*" for part in TOOLKIT]) / "nvidia/cu13"


def compiled(command: list[object], *sources: Path) -> Path:
    """Return one object file for the sources."""
    first, *others = sources
    included = [word for other in others for word in ("-include", other)]
    words = [*command, f"-I{CSRC}", *included, "-c", first, "-o"]
    folder = cached(first.name, (command, texts(sources)), lambda to: run(*words, to / "unit.o"))
    return folder / "unit.o"


def cupy_binding(packages: Path, cuda: Path) -> Path:
    """Compile CuPy's binding of the runtime, unchanged: the wheel has NVIDIA's linked into it."""

    def make(folder: Path) -> None:
        download = ["download", "--no-deps", "--no-build-isolation", f"cupy=={CUPY}", "-d", folder]
        run(*PIP, *download, PYTHONPATH=str(packages), CUPY_INSTALL_USE_STUB="1")
        with tarfile.open(folder / f"cupy-{CUPY}.tar.gz") as archive:
            needed = [one for one in archive if "/cupy_backends/" in one.name]
            archive.extractall(folder, needed, filter="data")
        source = folder / f"cupy-{CUPY}/cupy_backends/cuda/api/runtime.pyx"
        options = ["-3", "--cplus", "-Xbinding=False", "-Xc_api_binop_methods=True"]
        options += ["-ECUPY_CUDA_VERSION=13000,CUPY_HIP_VERSION=0,CUPY_USE_CUDA_PYTHON=False"]
        run(sys.executable, "-m", "cython", *options, source, PYTHONPATH=str(packages))
        headers = [*PYTHON_HEADERS, f"-I{cuda}/include"]
        run(*CXX, *headers, "-c", source.with_suffix(".cpp"), "-o", folder / "unit.o")

    return cached("cupy-binding", CUPY, make) / "unit.o"


def link_runtime(folder: Path, objects: list[Path], symbols: str) -> None:
    """Link one library with the names of NVIDIA's. Any of the `symbols` that it lacks says so."""
    names = sorted(set(re.findall(r" U ((?:__cuda|cuda|cublas|nccl)\w+)", symbols)))
    stubs = [f'__attribute__((weak)) int {n}() {{ return emulated_lacks("{n}"); }}' for n in names]
    source, script = folder / "lacking.c", folder / "exports"
    source.write_text("\n".join(["int emulated_lacks(const char*);", *stubs]))
    script.write_text("{ global: cu*; __cuda*; nccl*; MPI_*; emulated_*; local: *; };")
    link, library = [*CXX, "-shared", f"-Wl,--version-script={script}"], folder / "libcuda.so.1"
    run(*link, *objects, "-xc", source, "-ldl", f"-Wl,-soname,{library.name}", "-o", library)
    for name in OTHER_NAMES:
        script.write_text(f"{name} {{}};")  # NVIDIA's symbols have the library's name as version
        run(*link, f"-Wl,--no-as-needed,-soname,{name}", library, "-o", folder / name)


def libraries(packages: Path, cuda: Path) -> Path:
    """Return a folder with the runtime, and with the extension modules that use it."""
    cxx, nvcc = [*CXX, f"-isystem{cuda}/include"], [cuda / "bin/nvcc", *NVCC_FLAGS]
    jobs = [
        ([*cxx, level, "-ffp-contract=off", "-fno-semantic-interposition"], *map(HERE.joinpath, of))
        for level, of in UNITS.items()
    ]
    bindings = sorted(CSRC.glob("bindings/cuda*.cpp"))
    jobs += [([*cxx, *PYTHON_HEADERS, "-fvisibility=hidden"], source) for source in bindings]
    sources = {source.stem: source for source in sorted(CSRC.glob("cuda/*.cu"))}
    jobs += [(nvcc, *map(sources.pop, names)) for names in CUDA_UNITS]
    jobs += [(nvcc, source) for source in sources.values()]
    with ThreadPoolExecutor(MEMORY["compilers"](MEMORY["free_bytes"]())) as pool:
        binding = pool.submit(cupy_binding, packages, cuda)
        objects = list(pool.map(lambda job: compiled(*job), jobs))
    own, kernels = objects[: len(UNITS)], objects[len(UNITS) :]
    modules = {"paropt_hpc._cuda": kernels, "cupy_backends.cuda.api.runtime": [binding.result()]}

    def make(folder: Path) -> None:
        users = packages.glob("cupy_backends/cuda/libs/*.so")
        link_runtime(folder, own, run("nm", "-D", *users) + run("nm", *kernels, binding.result()))
        for name, parts in modules.items():
            run(*CXX, "-shared", *parts, folder / "libcuda.so.1", "-o", folder / f"{name}.so")

    return cached("libraries", (own, modules, Path(__file__).read_bytes()), make)
