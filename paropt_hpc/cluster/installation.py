"""Describes the installation: what is there, what is missing, and how to install it."""

import os
import platform
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from typing import NamedTuple

from paropt_hpc._util.affinity import binding_advice, cores_per_rank
from paropt_hpc._util.mpi_import import BrokenLibraryError
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.message_sizes import assumed_network
from paropt_hpc.comm.core.zero_skipping import ZeroSkipping, requested_rule
from paropt_hpc.comm.gpu import aware_mpi
from paropt_hpc.comm.gpu.route_choice import nccl_mode
from paropt_hpc.errors import ConfigError, ParoptError, install_hint
from paropt_hpc.kernels import backend, device
from paropt_hpc.runs.versions import version_text

REINSTALL = install_hint()  # rebuilds the extension modules

# Optional packages: the names under which each is installed, the usual one first, and its purpose.
OPTIONAL = {
    "scikit-learn": (["scikit-learn"], "the digits data set"),
    "cupy": (["cupy-cuda13x", "cupy-cuda12x", "cupy-cuda11x"], "training on the GPU"),
}
_SKIPPING = {
    None: "",
    ZeroSkipping.NEVER: "; PAROPT_SKIP_ZEROS turns the skipping of zeros off",
    ZeroSkipping.ZERO_WORDS: "; PAROPT_SKIP_ZEROS=always skips zeros as over TCP",
}


class Fact(NamedTuple):
    """One line about the installation."""

    name: str
    value: str
    ok: bool = True
    remedy: str = ""  # how to get what is missing


def describe(comm: Communicator) -> list[Fact]:
    """Return what is installed and where the ranks are; collective, complete on rank 0."""
    hosts = comm.gather_texts(platform.node())
    return [
        Fact("paropt-hpc", f"{version_text()}, Python {platform.python_version()}"),
        _ranks(comm, hosts),
        _network(comm, hosts),
        _cores(comm),
        _native(),
        _mpi_library(),
        _mpi_module(),
        _mpi_of_gpus(),
        _cuda(),
        _devices(),
        *(_optional(name) for name in OPTIONAL),
    ]


def _ranks(comm: Communicator, hosts: list[str]) -> Fact:
    names = sorted(set(hosts), key=hosts.index)
    where = ", ".join(f"{name}: {hosts.count(name)}" for name in names[:8])
    more = f" and {len(names) - 8} more" if len(names) > 8 else ""
    return Fact("ranks", f"{comm.size} on {len(names)} node(s) ({where}{more})")


def _network(comm: Communicator, hosts: list[str]) -> Fact:
    """Say what is assumed between nodes, by host if these differ; collective."""
    if comm.network:
        return Fact("network", comm.network)
    try:
        own = f"assumed to be {assumed_network()}{_SKIPPING[requested_rule()]}"
    except (ImportError, RuntimeError):
        own = "none without an MPI library"
    first_hosts: dict[str, str] = {}
    for text, host in zip(comm.gather_texts(own), hosts, strict=True):
        first_hosts.setdefault(text, host)
    if len(first_hosts) == 1:
        return Fact("network", own)
    return Fact("network", "\n".join(f"{host}: {text}" for text, host in first_hosts.items()))


def _cores(comm: Communicator) -> Fact:
    cores = cores_per_rank(comm.node_size)
    threads = os.environ.get("OMP_NUM_THREADS", "not set")
    asked = int(threads) if threads.isdecimal() else 1
    remedy = binding_advice(comm.node_size)
    if asked > cores and not remedy:
        remedy = "more ranks times threads than cores: start fewer, or lower OMP_NUM_THREADS"
    own = cores or "less than 1"
    return Fact("cores", f"{own} for this rank, OMP_NUM_THREADS {threads}", not remedy, remedy)


def _native() -> Fact:
    try:
        module, runs = backend.native_module(), backend.name()
    except ConfigError as error:
        return Fact("CPU kernels", str(error), False)
    if module is None:
        return Fact(
            "CPU kernels",
            "not built; the NumPy references are used",
            False,
            f"install a C++ compiler, then: {REINSTALL}",
        )
    if runs == "reference":
        return Fact("CPU kernels", "the NumPy references, selected by PAROPT_BACKEND")
    threads = module.openmp_threads()
    openmp = f"OpenMP, {threads} thread(s)" if threads else "without OpenMP"
    others = ", ".join(module.isas())
    return Fact("CPU kernels", f"native, {module.isa()} (of {others}), {openmp}")


def _mpi_library() -> Fact:
    try:
        import mpi4py.MPI  # noqa: F401
    except BrokenLibraryError as error:
        return Fact(
            "MPI library",
            f"{error}; a single process runs without it",
            False,
            "install the rest of that library (Debian's libopenmpi3 needs: apt-get install "
            f"openmpi-bin), or another one: {install_hint('mpich')}",
        )
    except (ImportError, RuntimeError) as error:
        reason = str(error).splitlines()[0]
        return Fact(
            "MPI library",
            f"none can be loaded ({reason})",
            False,
            f"{install_hint('mpich')}, or load your cluster's MPI module and: "
            + install_hint("--no-binary=mpi4py", "--force-reinstall", "mpi4py"),
        )
    return Fact("MPI library", f"{native.library()}, mpi4py {version('mpi4py')}")


def _mpi_module() -> Fact:
    try:
        module = native.load()
    except ParoptError as error:
        return Fact("MPI collectives", str(error), False)
    except (ImportError, RuntimeError):
        return Fact("MPI collectives", "none without an MPI library", False)
    if module is None and (reason := native.wheel_mismatch()):
        return Fact("MPI collectives", f"in Python: {reason}", False, native.rebuild_hint())
    if module is None:
        return Fact(
            "MPI collectives",
            "not built; the mpi4py references are used",
            False,
            f"with an mpicxx on PATH, or named by MPICXX: {REINSTALL}",
        )
    return Fact("MPI collectives", f"native, built with {module.built_with()}")


def _mpi_of_gpus() -> Fact:
    """Describe how arrays on a GPU are sent to other ranks."""
    try:
        direct, (aware, reason) = aware_mpi.through_mpi(), aware_mpi.awareness()
        by_nccl = bool(nccl_mode())
    except ParoptError as error:
        return Fact("MPI and GPUs", str(error), False)
    except (ImportError, RuntimeError):
        return Fact("MPI and GPUs", "none without an MPI library", False)
    text = f"{'' if aware else 'not '}CUDA-aware ({reason})"
    switch = "enables" if direct else "disables"
    if by_nccl:
        text += "; PAROPT_NCCL sends arrays on a GPU by NCCL"
    elif direct != aware:
        text += f", but {aware_mpi.VARIABLE} {switch} direct sends from a GPU"
    elif not direct:
        text += "; arrays on a GPU are copied through pinned host memory"
    return Fact("MPI and GPUs", text)


def _cuda() -> Fact:
    if device.cuda_module() is None:
        return Fact(
            "CUDA kernels",
            "not built",
            False,
            f"with nvcc on PATH or CUDA_HOME set: PAROPT_BUILD_CUDA=1 {REINSTALL}",
        )
    return Fact("CUDA kernels", "native")


def _devices() -> Fact:
    """List the GPUs, or the reason why there is none."""
    try:
        found = device.devices()
    except RuntimeError as error:  # a driver that is there and does not work
        return Fact("GPU devices", str(error).splitlines()[0], False)
    if not found and device.cuda_module() is None:
        return Fact("GPU devices", "unknown, since it takes the CUDA kernels to list them", False)
    if not found:
        return Fact("GPU devices", f"0; {device.why_none()}", False)
    lines = [
        f"{number}: {one.name}, compute capability {'.'.join(map(str, one.capability))}, "
        f"{one.memory / 2**30:.1f} GiB"
        for number, one in enumerate(found)
    ]
    return Fact("GPU devices", "\n".join([str(len(found)), *lines]))


def _optional(name: str) -> Fact:
    wheels, purpose = OPTIONAL[name]
    for wheel in (name, *wheels):
        with suppress(PackageNotFoundError):
            return Fact(name, version(wheel))
    return Fact(name, "not installed", False, f"for {purpose}: {install_hint(wheels[0])}")
