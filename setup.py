"""The extension modules of paropt-hpc; all metadata but the license is in pyproject.toml.

``_mpi`` and ``_cuda`` are optional: one that cannot be built is left out with a one-line reason,
and the package works without it. No compiler runs before modules are built, so that an sdist
is the same on every machine.

Environment
-----------
PAROPT_BUILD_MPICXX, MPICXX : MPI compiler wrapper for ``_mpi`` (else ``mpicxx`` or Cray's ``CC``)
PAROPT_BUILD_MPI, PAROPT_BUILD_CUDA : ``0`` leaves the module out, ``1`` requires it, ``auto``
    (default) builds it if the compiler is found, and ``_cuda`` only if there is an NVIDIA device
PAROPT_CUDA_ARCH : compute capabilities for ``_cuda`` (default ``75,80,90``), the last one also as
    PTX for newer devices; or a value of nvcc's ``-arch`` such as ``native``
PAROPT_BUILD_MPI_PREFIXES : a folder with the installations ``mpich`` and ``openmpi``. Builds for
    other machines, as ``make wheel`` does: ``_mpi`` for both ABIs, and a copy of the OpenMP runtime
PAROPT_BUILD_ONLY : the one module to build, e.g. ``_mpi`` (default: all)
PAROPT_BUILD_JOBS : number of files to compile in parallel (default: one per core, at most 8,
    and fewer if memory is scarce)
PAROPT_BUILD_FLAGS : extra compiler and linker flags, e.g. ``-fsanitize=address``
PAROPT_BUILD_BINDING_FLAGS : extra compiler flags for csrc/bindings; ``-O0`` shortens a test build
"""

import hashlib
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from copy import copy
from functools import cache
from glob import glob
from pathlib import Path

import pybind11
import setuptools
from setuptools import Extension, setup
from setuptools.command.build import build
from setuptools.command.build_ext import build_ext
from setuptools.command.sdist import sdist
from setuptools.errors import CompileError

SOURCES = {
    "_cuda": ["bindings/cuda.cpp", "cuda/*.cu"],  # first: nvcc takes longest
    "_native": ["bindings/native.cpp", "base/*.cpp", "kernels/*/*.cpp", "search/*.cpp"],
    "_mpi": ["bindings/mpi.cpp", "base/*.cpp", "collectives/*/*.cpp", "kernels/*/zero_codec.cpp"],
}
PRECOMPILED = "csrc/base/precompiled.hpp"
# The package keeps these, for NVRTC to compile where `_cuda` is not built.
RUN_TIME_SOURCES = [
    "cuda/few_bits.cu",
    "cuda/low_rank*.cu",
    "cuda/*.cuh",
    "kernels/*/*_format.hpp",
    "kernels/quantization/quantize_scalars.hpp",
    "base/scalars.hpp",
    "base/half.hpp",
]
CXX = shlex.split(os.environ.get("CXX") or sysconfig.get_config_var("CXX") or "c++")
# As setuptools composes them from version 72.2 on. Earlier ones ignore CXXFLAGS.
PYTHON_FLAGS = shlex.split(os.environ.get("CXXFLAGS", sysconfig.get_config_var("CFLAGS") or ""))
PYTHON_FLAGS += [*shlex.split(os.environ.get("CPPFLAGS", "")), "-fPIC"]
# Fused multiply-adds would round differently from the reference implementations.
CXX_FLAGS = ["-std=c++17", "-O3", "-g0", "-ffp-contract=off", "-fvisibility=hidden", "-Icsrc"]
CXX_FLAGS += ["-fno-math-errno"]  # loops with square roots vectorize
# GCC collects its garbage less often. That changes no code.
GCC_FLAGS = ["--param=ggc-min-heapsize=524288"]
GCC_BINDING_FLAGS = ["--param=ggc-min-heapsize=1048576"]  # pybind11's templates fill that heap
# A compiler chases pointers through a large heap, which is faster in huge pages.
HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
EXTRA_FLAGS = shlex.split(os.environ.get("PAROPT_BUILD_FLAGS", ""))
CXX_FLAGS += ["-Wall", "-Wextra", *EXTRA_FLAGS]
BINDING_FLAGS = shlex.split(os.environ.get("PAROPT_BUILD_BINDING_FLAGS", ""))
NVCC_FLAGS = ["-std=c++17", "-O3", "-fmad=false", "-t0", "-Xcompiler=-fPIC", "-Xptxas=-v", "-Icsrc"]
PYTHON_HEADERS = [f"-isystem{pybind11.get_include()}", f"-isystem{sysconfig.get_path('include')}"]
MPI_PREFIXES = os.environ.get("PAROPT_BUILD_MPI_PREFIXES")
MPI_ABIS = ["mpich", "openmpi"]
OPENMP_RUNTIME = "libgomp.so.1"
OPENMP_NOTICE = f"""{OPENMP_RUNTIME} is the OpenMP runtime of GCC, unmodified.
Copyright Free Software Foundation, Inc.
License: GPL-3.0-or-later WITH GCC-exception-3.1
Source and license texts: https://gcc.gnu.org
"""
CUDA_NOTICE = """The module _cuda contains the NVIDIA CUDA runtime (libcudart_static.a), unmodified.
Copyright NVIDIA Corporation
The license of this package does not cover it. It is distributed under the CUDA Toolkit End User
License Agreement, which lists it in Attachment A: https://docs.nvidia.com/cuda/eula/
"""
# The newest features that the kernels use.
COMPILER_PROBE = """#include <optional>
using Ints = int __attribute__((vector_size(16)));
Ints converted(std::optional<int> x) { return __builtin_convertvector(Ints{*x}, Ints); }
"""
OLDEST_GCC = 9
MAX_DEFAULT_JOBS = 8  # a login node has many cores and users
MEMORY = runpy.run_path("csrc/free_memory.py")
LICENSE_KEY = "license_expression" if int(setuptools.__version__.split(".")[0]) >= 77 else "license"


def extensions() -> list[Extension]:
    """Return all modules, whether this machine can build them or not."""
    sources = dict(SOURCES)
    if MPI_PREFIXES:
        del sources["_mpi"]
        sources |= {f"_abi.{abi}._mpi": SOURCES["_mpi"] for abi in MPI_ABIS}
    return [
        Extension(f"paropt_hpc.{name}", expanded(patterns), language="c++")
        for name, patterns in sources.items()
    ]


def expanded(patterns: list[str]) -> list[str]:
    """Return the sources that match the patterns."""
    return [path for pattern in patterns for path in sorted(glob(f"csrc/{pattern}"))]


def is_selected(name: str) -> bool:
    """Return whether PAROPT_BUILD_ONLY admits a module."""
    return os.environ.get("PAROPT_BUILD_ONLY") in (None, "", name)


def check_system() -> None:
    """Exit unless this is Linux, whose interfaces the kernels and collectives use."""
    if sys.platform != "linux":
        sys.exit(
            f"paropt-hpc runs on Linux only, but this system is {sys.platform}; "
            "install it in a Linux container or virtual machine, or in WSL 2 on Windows"
        )


def check_compiler() -> None:
    """Exit with the remedy if the compiler would fail in the middle of the build."""
    describe(CXX)  # a missing or broken one has another remedy
    flags = [*shlex.split(os.environ.get("CXXFLAGS", "")), *EXTRA_FLAGS, "-std=c++17", "-w"]
    with tempfile.TemporaryDirectory() as folder:
        (source := Path(folder, "probe.cpp")).write_text(COMPILER_PROBE)
        command = [*CXX, *flags, "-c", str(source), "-o", f"{source}.o"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if (version := gcc_version(*CXX)) and version < OLDEST_GCC:
        found = f"is GCC {version}, which is too old"
    elif done.returncode != 0:
        found = f"fails on a test program ({first_error(done.stderr)})"
    else:
        return
    sys.exit(
        f"{shlex.join(CXX)} {found}; load GCC {OLDEST_GCC} or newer and set CXX=g++ (on RHEL 8: "
        "dnf install gcc-toolset-13, then source /opt/rh/gcc-toolset-13/enable)"
    )


def first_error(output: str) -> str:
    """Return the line with a compiler's first error."""
    return next((line for line in output.splitlines() if "error: " in line), "")


def prepare(ext: Extension) -> bool:
    """Find the compiler of a module. Return False, and print the reason, if it is left out."""
    name = ext.name.rpartition(".")[2]
    if not is_selected(name):
        return False
    ext.cxx, ext.extra_compile_args, ext.extra_link_args = CXX, [], [*EXTRA_FLAGS]
    if name == "_native":
        find_openmp(ext)
        return True
    if name == "_mpi" and MPI_PREFIXES:
        find_mpi_headers(ext)
        return True
    variable = f"PAROPT_BUILD{name.upper()}"
    mode = os.environ.get(variable, "auto")
    if mode not in ("auto", "0", "1"):
        sys.exit(f"{variable} must be auto, 0 or 1, got {mode!r}")
    ext.optional = mode == "auto"
    try:
        if mode == "0":
            raise CompileError(f"{variable} is 0")
        found = find_mpi(ext) if name == "_mpi" else find_cuda(ext)
    except CompileError as error:
        if mode == "1":
            sys.exit(f"{variable}=1: {error}")
        print(f"{name} is left out: {error}", flush=True)
        return False
    print(f"{name} is built with {found}; {variable}=0 leaves it out", flush=True)
    return True


def find_openmp(ext: Extension) -> None:
    """Use OpenMP if the compiler supports it."""
    try:
        ext.toolchain = describe([*CXX, "-fopenmp", "-include", "omp.h"])
    except CompileError as error:
        print(f"the kernels will use one thread, without OpenMP: {error}", flush=True)
        ext.toolchain = describe(CXX)
    else:
        ext.extra_compile_args += ["-fopenmp"]
        ext.extra_link_args += ["-fopenmp"]
        ext.extra_link_args += ["-Wl,-rpath,$ORIGIN/_openmp"] if MPI_PREFIXES else []


def find_mpi(ext: Extension) -> str:
    """Compile and link with the MPI compiler wrapper, which knows the flags; return its path."""
    named = os.environ.get("PAROPT_BUILD_MPICXX") or os.environ.get("MPICXX")
    wrapper = shutil.which(named) if named else shutil.which("mpicxx") or shutil.which("CC")
    if wrapper is None and named:
        sys.exit(f"PAROPT_BUILD_MPICXX or MPICXX must be an executable, got {named}")
    if wrapper is None:
        raise CompileError("no mpicxx found; set MPICXX or install an MPI library")
    for variable in ("MPICH_CXX", "OMPI_CXX", "I_MPI_CXX"):  # one compiler for all modules
        os.environ.setdefault(variable, shlex.join(CXX))
    ext.cxx, ext.toolchain = [wrapper], describe([wrapper, "-include", "mpi.h"])
    return wrapper


def find_mpi_headers(ext: Extension) -> None:
    """Compile for one ABI and link no library, whose file name differs between vendors."""
    header = Path(MPI_PREFIXES, ext.name.split(".")[-2], "include", "mpi.h")
    if not header.exists():
        sys.exit(f"PAROPT_BUILD_MPI_PREFIXES is set, but {header} is missing; use `make wheel`")
    ext.extra_compile_args += [f"-I{header.parent}", "-DMPICH_SKIP_MPICXX", "-DOMPI_SKIP_MPICXX"]
    ext.toolchain = describe([*CXX, *ext.extra_compile_args, "-include", "mpi.h"])


def bundle_openmp(package: Path) -> None:
    """Copy the OpenMP runtime into the package, for machines that have none.

    auditwheel would rename it. A process would then load it beside PyTorch's, with a second pool
    of threads that ``torch.set_num_threads`` does not limit.
    """
    command = [*CXX, f"-print-file-name={OPENMP_RUNTIME}"]
    runtime = Path(subprocess.check_output(command, text=True).strip())
    if not runtime.is_absolute():
        sys.exit(f"{CXX[0]} has no {OPENMP_RUNTIME}, which the wheel needs; set CXX=g++")
    (folder := package / "_openmp").mkdir()
    shutil.copyfile(runtime, folder / OPENMP_RUNTIME)
    (folder / "NOTICE").write_text(OPENMP_NOTICE)


def find_cuda(ext: Extension) -> str:
    """Find nvcc and the CUDA runtime, linked statically so that the import needs no driver."""
    if ext.optional and not glob("/dev/nvidia*") and not os.path.exists("/dev/dxg"):
        raise CompileError("no NVIDIA device here; PAROPT_BUILD_CUDA=1 builds it anyway")
    home = os.environ.get("CUDA_HOME") or os.environ.get("CUDA_PATH")
    places = [f"{home}/bin"] if home else [None, "/usr/local/cuda/bin"]
    ext.nvcc = next(filter(None, (shutil.which("nvcc", path=place) for place in places)), None)
    if ext.nvcc is None:
        raise CompileError("no nvcc found; set CUDA_HOME or install the CUDA toolkit")
    ext.host_flags = host_compiler_flags(ext.nvcc)
    # Ask nvcc for its paths. They do not follow from its location, since it may be a wrapper.
    command = [ext.nvcc, *ext.host_flags, "--dryrun", ext.sources[-1]]
    shown = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    paths = dict(re.findall(r"^#\$ (INCLUDES|LIBRARIES)=(.*)$", shown, flags=re.MULTILINE))
    if len(paths) < 2:
        raise CompileError(f"{shlex.join(command)} fails: {shown.strip()}")
    ext.extra_compile_args += shlex.split(paths["INCLUDES"])
    ext.extra_link_args += shlex.split(paths["LIBRARIES"])
    ext.libraries = ["cudart_static", "dl", "rt", "pthread"]
    ext.toolchain = describe(CXX) + str(paths)
    return f"{ext.nvcc} for {shlex.join(cuda_arch_flags())}, which takes minutes"


def host_compiler_flags(nvcc: str) -> list[str]:
    """Return the option by which nvcc takes a GCC in CXX, unless the user has named it another."""
    flags = os.environ.get("NVCC_PREPEND_FLAGS", "") + os.environ.get("NVCC_APPEND_FLAGS", "")
    is_named = os.environ.get("NVCC_CCBIN") or re.search("-ccbin|--compiler-bindir", flags)
    if is_named or not os.environ.get("CXX"):
        return []
    # nvcc takes one program, and CXX may be "ccache g++-12 -pthread".
    compiler = next(filter(None, map(shutil.which, reversed(CXX))), None)
    if compiler is None or not gcc_version(compiler):
        return []
    command = [nvcc, "-ccbin", compiler, "-E", "-x", "cu", os.devnull]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:  # each release of CUDA refuses later releases of GCC
        reason = first_error(done.stderr) or done.stderr.strip()
        print(f"nvcc refuses {compiler}, and takes its default compiler: {reason}", flush=True)
        return []
    return ["-ccbin", compiler]


def describe(cxx: list[str]) -> str:
    """Return a hash of a compiler's version, its settings and the headers that it includes."""
    if shutil.which(cxx[0]) is None:
        raise CompileError(f"no C++ compiler ({cxx[0]}); install g++ or set CXX")
    command = [*cxx, "-v", "-E", "-xc++", os.devnull]  # Open MPI's wrapper needs a file name
    # GCC also prints MAKEFLAGS, which would change the hash under `make -j`.
    environment = {name: value for name, value in os.environ.items() if name != "MAKEFLAGS"}
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    if done.returncode != 0:
        raise CompileError(f"{shlex.join(command)} fails: {first_error(done.stderr)}")
    return hashlib.sha256((done.stdout + done.stderr).encode()).hexdigest()


@cache
def gcc_version(*cxx: str) -> int | None:
    """Return the major version of GCC; None for other compilers, most of which pose as one."""
    command = [*cxx, "-dM", "-E", "-xc++", os.devnull]
    macros = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    found = re.search(r"__GNUC__ (\d+)", macros)
    return int(found[1]) if found and not re.search("__clang__|__EDG", macros) else None


def cuda_arch_flags() -> list[str]:
    """Return nvcc's options for PAROPT_CUDA_ARCH."""
    wanted = os.environ.get("PAROPT_CUDA_ARCH", "75,80,90")
    parts = wanted.split(",")
    if not all(re.fullmatch(r"\d+[af]?", part) for part in parts):
        return [f"-arch={wanted}"]
    flags = [f"-gencode=arch=compute_{part},code=sm_{part}" for part in parts]
    last = parts[-1].rstrip("af")  # newer GPUs cannot run the PTX of 90a, but that of 90
    return [*flags, f"-gencode=arch=compute_{last},code=compute_{last}"]


def is_current(target: Path) -> bool:
    """Return whether an object file is newer than all files that it was compiled from."""
    try:
        files = Path(f"{target}.d").read_text().replace("\\\n", " ").partition(": ")[2]
        built = target.stat().st_mtime
        return all(os.path.getmtime(file) <= built for file in shlex.split(files))
    except OSError:
        return False


def job_count() -> int:
    """Return how many compilers may run at once."""
    return MEMORY["compilers"](MEMORY["free_bytes"](), MAX_DEFAULT_JOBS)


def precompiles(ext: Extension) -> bool:
    """Return whether the system headers of a module are precompiled, which takes GCC."""
    return not ext.name.endswith("_cuda") and bool(gcc_version(*ext.cxx))


def is_binding(source: str) -> bool:
    return source.startswith("csrc/bindings/")


def command_for(ext: Extension, source: str) -> list[str]:
    """Return the compiler, and the flags that determine the object file."""
    if source.endswith(".cu"):
        command = [ext.nvcc, *ext.host_flags, *NVCC_FLAGS, *cuda_arch_flags()]
    else:
        command = ext.cxx + PYTHON_FLAGS + CXX_FLAGS
        command += GCC_FLAGS if gcc_version(*ext.cxx) else []
    return command + ext.extra_compile_args + (BINDING_FLAGS if is_binding(source) else [])


def record_commit(tree: str) -> None:
    """Write the commit into a copy of the package, which no longer is in a clone."""
    if (file := Path(tree, "paropt_hpc", "_commit.txt")).exists():
        file.unlink()  # it may be a hard link to the source
        file.write_text(runpy.run_path("paropt_hpc/_util/commit.py")["commit"]() + "\n")


class Progress:
    """Prints numbered lines, in order, from any thread."""

    def __init__(self, total: int) -> None:
        self.total = total
        self.count = 0
        self.lock = threading.Lock()

    def print(self, text: str) -> None:
        with self.lock:
            self.count += 1
            # With its newline in one write, since pip may print at the same time.
            print(f"[{self.count}/{self.total}] {text}\n", end="", flush=True)


class Sdist(sdist):
    """Keep the commit for the builds from this archive."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        record_commit(base_dir)


class Build(build):
    """Start from an empty folder, so that no files of earlier builds get into the package."""

    def run(self) -> None:
        check_system()
        shutil.rmtree(self.build_lib, ignore_errors=True)
        digest = runpy.run_path("paropt_hpc/_util/commit.py")["native_digest"](Path())
        super().run()
        # See _util/installed_extensions.py.
        if (package := Path(self.build_lib, "paropt_hpc")).is_dir():
            (package / "_native.sha256").write_text(digest)
        record_commit(self.build_lib)
        if MPI_PREFIXES:
            bundle_openmp(Path(self.build_lib, "paropt_hpc"))
        if glob("paropt_hpc/_cuda*.so", root_dir=self.build_lib):
            Path(self.build_lib, "paropt_hpc", "_cuda.NOTICE").write_text(CUDA_NOTICE)
        for name in expanded(RUN_TIME_SOURCES):
            target = Path(self.build_lib, "paropt_hpc", "kernels", name)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(name, target)


class BuildExt(build_ext):
    """Compile the files of all modules in parallel, and only those that have changed."""

    def run(self) -> None:
        check_system()
        if is_selected("_native"):
            check_compiler()
        self.extensions = [ext for ext in self.extensions if prepare(ext)]
        self.force = True  # link always: it is quick, and its options may have changed
        super().run()

    def build_extensions(self) -> None:
        files = [(ext, PRECOMPILED) for ext in self.extensions if precompiles(ext)]
        files += [(ext, source) for ext in self.extensions for source in ext.sources]
        targets = [self.target_of(ext, source) for ext, source in files]
        self.outdated = [target for target in targets if not is_current(target)]
        self.progress = Progress(len(self.outdated))
        pool = ThreadPoolExecutor(job_count())
        try:
            # Queued first, so that no thread waits for a header that none is compiling.
            headers = [pool.submit(self.precompile, ext) for ext in self.extensions]
            for ext, header in zip(self.extensions, headers, strict=True):
                ext.objects = [pool.submit(self.compile, ext, one, header) for one in ext.sources]
            super().build_extensions()
        finally:
            pool.shutdown(cancel_futures=True)

    def build_extension(self, ext: Extension) -> None:
        """Link a module with the compiler that compiled it."""
        ext = copy(ext)
        ext.sources, ext.extra_objects = [], [compiled.result() for compiled in ext.objects]
        python_cxx = self.compiler.compiler_cxx
        self.compiler.compiler_cxx = ext.cxx + python_cxx[len(CXX) :]
        try:
            super().build_extension(ext)
        finally:
            self.compiler.compiler_cxx = python_cxx

    def precompile(self, ext: Extension) -> list[str]:
        """Precompile the system headers; return the flags that include them."""
        if not precompiles(ext):
            return []
        try:
            header = self.compile(ext, PRECOMPILED).removesuffix(".gch")
        except CompileError:  # it only saves time, and a wrapper may take nothing but sources
            return []
        shutil.copy2(PRECOMPILED, header)  # GCC reads this if it cannot use the precompiled one
        return ["-include", header]

    def target_of(self, ext: Extension, source: str) -> Path:
        """Return the object file of a source, in a folder for its flags."""
        bindings = pybind11.__version__ if is_binding(source) else ""
        key = f"{command_for(ext, source)} {ext.toolchain} {bindings}"
        digest = hashlib.sha256(key.encode()).hexdigest()[:12]
        return Path(self.build_temp, digest, source + (".gch" if source == PRECOMPILED else ".o"))

    def compile(self, ext: Extension, source: str, header: Future[list[str]] | None = None) -> str:
        """Compile a source if needed; return its object file."""
        target = self.target_of(ext, source)
        if target not in self.outdated:
            return str(target)
        command = command_for(ext, source)
        if is_binding(source):  # no precompiled header: Python.h must precede all system headers
            command += GCC_BINDING_FLAGS if gcc_version(*ext.cxx) else []
        elif header:
            command += header.result()
        # Not part of the folder's name: their path changes with every isolated build.
        headers = [] if source.endswith(".cu") else PYTHON_HEADERS
        self.progress.print(f"compiling {source} for {ext.name}")
        target.parent.mkdir(parents=True, exist_ok=True)
        command += [*headers, "-MMD", "-MF", f"{target}.d", "-c", source, "-o", str(target)]
        done = subprocess.run(
            command, stderr=subprocess.PIPE, text=True, check=False, env=HUGE_PAGES | os.environ
        )
        if done.returncode != 0:
            target.unlink(missing_ok=True)
            raise CompileError(f"{shlex.join(command)}\n{done.stderr}")
        # Warnings, and the registers and memory of each CUDA kernel, which a test reads.
        Path(f"{target}.log").write_text(done.stderr)
        return str(target)


setup(
    ext_modules=extensions(),
    cmdclass={"build": Build, "build_ext": BuildExt, "sdist": Sdist},
    **{LICENSE_KEY: "BSD-3-Clause"},
)
