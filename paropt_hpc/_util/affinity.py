"""Which cores a process may run on, how many of them are its own, and how OpenMP loads on them.

It imports neither NumPy nor MPI, which read their thread counts when they load. So it cannot ask
the other ranks for their affinity masks.
"""

import ctypes
import math
import os
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from paropt_hpc import CORES
from paropt_hpc._util import launcher_env, system_files

_BINDING = {"OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY", "KMP_AFFINITY"}
_PROC, _CGROUPS = Path("/proc"), Path("/sys/fs/cgroup")
_CPUS = Path("/sys/devices/system/cpu")
# The processes that start the ranks of a node, for MPICH, Intel MPI and Open MPI.
_DAEMONS = ("hydra_pmi_proxy", "pmi_proxy", "mpiexec", "mpirun", "orte", "prte")
_BLAS = re.compile(r"(?m)/.*/lib\w*(?:blas|mkl_rt|blis)[^/\s]*$")
# The wheels of NumPy and SciPy give OpenBLAS's names a prefix, a suffix or both.
_BLAS_GETTERS = [
    *(f"{a}openblas_get_num_threads{b}" for a in ("", "scipy_") for b in ("", "64_")),
    "MKL_Get_Max_Threads",
    "bli_thread_get_num_threads",
]

#: Lets OpenBLAS's workers sleep 2**18 cycles after a call. By default they spin for about 100 ms.
BLAS_TIMEOUT = "OPENBLAS_THREAD_TIMEOUT", "18"

#: The ranks that communicators have found on this node; not every launcher reports them.
local_sizes = {1}


def cores_per_rank(local_ranks: int = 1, environ: Mapping[str, str] = os.environ) -> int:
    """Return how many cores this rank can use without taking those of another; local.

    An affinity mask need not be private: Open MPI binds several ranks to one socket, and unbound
    ranks share the cpuset of their job. They also share the CPU quota of their container.
    `local_ranks` are those of a communicator on this node; the launcher may report more. The result
    is 0 if there are more ranks than cores.
    """
    mask = usable_cores()
    ranks = max(local_ranks, launcher_env.local_size(environ) or 1)
    if launcher_env.is_srun(environ) and (
        cpus := launcher_env.number(environ, ["SLURM_CPUS_PER_TASK"])
    ):
        own = min(len(mask), cpus, (os.cpu_count() or 1) // ranks)
    else:
        own = _share(len(mask), _cores_of_job(mask, environ), ranks) if ranks > 1 else len(mask)
    own = min(own, quota_cores() // ranks)
    if "TORCHELASTIC_RUN_ID" in environ:  # the workers of torchrun divide the cores of one task
        own //= launcher_env.number(environ, ["LOCAL_WORLD_SIZE"]) or 1
    return own


def binding_advice(local_ranks: int = 1, environ: Mapping[str, str] = os.environ) -> str:
    """Return how to free a rank that its launcher has bound to half its cores or less; local."""
    mask = usable_cores()
    ranks = max(local_ranks, launcher_env.local_size(environ) or 1)
    is_step = "SLURM_STEP_NUM_TASKS" in launcher_env.own(environ)  # also that of a single task
    if not (launcher := launcher_env.find(environ) or (launcher_env.SRUN if is_step else None)):
        return ""
    cpus = launcher_env.number(environ, ["SLURM_CPUS_PER_TASK"])
    cores = _cores_of_job(mask, environ) // ranks
    # MPICH's mpiexec starts its daemons by srun, whose binding all ranks of the node inherit.
    is_by_slurm = launcher == launcher_env.SRUN or (bool(cpus) and _mask_of_launcher() == mask)
    if is_by_slurm and cpus:  # the cpuset of the step may be as narrow as the mask
        of_nodes = launcher_env.per_node(environ.get("SLURM_JOB_CPUS_PER_NODE", ""))
        cores = min(cpus, min(of_nodes, default=cpus * ranks) // ranks)
    cores = min(cores, quota_cores() // ranks)
    # The hyperthreads of a rank's own cores are no idle cores.
    if cores < 2 * len(mask) or (cores <= _hyperthreads(min(mask)) and not (is_by_slurm and cpus)):
        return ""
    whole_cores = max(1, cores // _hyperthreads(min(mask)))
    if is_by_slurm:
        remedy = f"srun --cpus-per-task={cores}"
    elif launcher.rank.startswith("OMPI"):
        remedy = f"mpirun --map-by slot:PE={whole_cores}"
    elif "MPI_LOCALRANKID" in environ:
        remedy = f"mpiexec -bind-to core:{whole_cores}"
    else:
        remedy = f"the launcher's option for {cores} CPUs per rank"
    return (
        f"the launcher has bound a rank to {len(mask)} of the {cores} CPUs that it could have; to "
        f"use them all, start it with {remedy}"
    )


def quota_cores() -> int:
    """Return the whole cores that the CPU quotas of a container allow, and at least 1."""
    cores = sys.maxsize
    for folder in cgroups("cpu"):
        for names in ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]:
            with suppress(OSError, ValueError):  # "max" is no limit, and in version 1 neither is -1
                text = " ".join((folder / name).read_text() for name in names)
                quota, period = map(int, text.split())
                cores = min(cores, max(1, quota // period)) if quota > 0 else cores
    return cores


def cgroups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's control groups and of their ancestors."""
    with suppress(OSError):
        for line in os.fsdecode((_PROC / "self/cgroup").read_bytes()).splitlines():
            _, controllers, group = line.split(":", 2)
            if controllers and controller not in controllers.split(","):
                continue
            root = _CGROUPS / controller if controllers else _CGROUPS  # versions 1 and 2
            names = Path(group).parts[1:]
            while names and not root.joinpath(*names).exists():  # a container sees only its own
                names = names[1:]
            yield from (root.joinpath(*names[:depth]) for depth in range(len(names) + 1))


def blas_threads() -> int:
    """Return the most threads that a loaded BLAS uses; 1 if none tells."""
    counts = [1]
    for path in set(_BLAS.findall(system_files.read("/proc/self/maps"))):
        with suppress(OSError):
            library = ctypes.CDLL(path, os.RTLD_NOLOAD)
            counts += [getattr(library, name)() for name in _BLAS_GETTERS if hasattr(library, name)]
    return max(counts)


def usable_cores() -> set[int]:
    """Return the cores of this thread, and those that it had before OpenMP pinned it."""
    cores = os.sched_getaffinity(0)
    # GCC's runtime pins when it is loaded, which another package may do before `CORES` is read.
    return cores.union(CORES, *_places()) if is_pinned() else cores


def _places() -> Iterator[set[int]]:
    """Yield the sets of cores to which the loaded runtimes of GNU OpenMP pin their threads."""
    for path in {*re.findall(r"(?m)/.*/libgomp\S*$", Path("/proc/self/maps").read_text())}:
        with suppress(OSError, AttributeError):
            openmp = ctypes.CDLL(path)
            for place in range(openmp.omp_get_num_places()):
                numbers = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
                openmp.omp_get_place_proc_ids(place, numbers)
                yield set(numbers)


@contextmanager
def loading_openmp() -> Iterator[None]:
    """Surround each import of ours that may load an OpenMP runtime; local.

    A runtime reads its settings and its cores once, from the thread that loads it, and may pin that
    thread. What it does later, in a team and at a fork, is handled in ``csrc/base/threads.cpp``.
    """
    with _on_cores_of_process():
        added = {name: value for name, value in _openmp_defaults() if name not in os.environ}
        os.environ.update(added)
        try:
            yield
        finally:
            for name in added:
                os.environ.pop(name, None)


@contextmanager
def _on_cores_of_process() -> Iterator[None]:
    own, main = os.sched_getaffinity(0), os.sched_getaffinity(os.getpid())
    places = [*_places()] if is_pinned() else []
    # Undo the pinning by another runtime, but keep to a limit that the program itself has set.
    with suppress(OSError):
        os.sched_setaffinity(0, own.union(*(places if main in places else [main])))
    try:
        yield
    finally:
        with suppress(OSError):
            os.sched_setaffinity(0, own)


def _openmp_defaults() -> Iterator[tuple[str, str]]:
    """Yield the settings that keep a team off the cores of other ranks, and within a quota."""
    own, cores = cores_per_rank(max(local_sizes)), len(usable_cores())
    if own < cores:
        yield "OMP_NUM_THREADS", str(max(1, own))
    if own < min(cores, requested_threads() or cores):
        yield "OMP_WAIT_POLICY", "passive"


def requested_threads() -> int:
    """Return the size that ``OMP_NUM_THREADS`` gives to a team; 0 if it gives none."""
    wanted = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(wanted) if wanted.isdecimal() else 0


def is_pinned() -> bool:
    """Return whether OpenMP is set to pin its threads, the main thread among them."""
    return any(os.environ.get(name, "false").lower() != "false" for name in _BINDING)


def unpin() -> None:
    """Let a new thread use all cores of the rank, and not only that of the main thread."""
    if is_pinned():
        with suppress(OSError):  # the job's cpuset may have changed
            os.sched_setaffinity(0, usable_cores())


def _share(mask: int, job: int, ranks: int) -> int:
    """Return the cores per rank, if masks of this size are spread over the cores of the job."""
    domains, rest = divmod(job, mask)
    # The fullest domain counts: of three ranks on two sockets, two share one.
    return min(mask, job // ranks) if rest else mask // math.ceil(ranks / domains)


def _cores_of_job(mask: set[int], environ: Mapping[str, str]) -> int:
    """Return the number of cores that the ranks of this node have together."""
    if _mask_of_launcher() == mask:  # all have inherited it, as under `taskset mpiexec`
        return len(mask)
    cpuset = _cpuset()
    cores = len(cpuset) if mask <= cpuset else os.cpu_count() or 1
    # Not every site confines its jobs by cgroups.
    allocated = launcher_env.number(environ, ["SLURM_CPUS_ON_NODE"]) or cores
    return max(len(mask), min(cores, allocated))


def _hyperthreads(cpu: int) -> int:
    """Return how many CPUs the core of this one has."""
    with suppress(OSError):
        return len(_listed(_CPUS / f"cpu{cpu}/topology/thread_siblings_list"))
    return 1


def _mask_of_launcher() -> set[int] | None:
    """Return the affinity mask of the mpiexec above this process and its wrappers, if any."""
    pid = os.getppid()
    with suppress(OSError):
        while pid:
            head, _, tail = (_PROC / f"{pid}/stat").read_text(errors="replace").rpartition(")")
            if head.partition("(")[2].startswith(_DAEMONS):
                return os.sched_getaffinity(pid)
            pid = int(tail.split()[1])
    return None


def _cpuset() -> set[int]:
    """Return the cores of this process's cgroup; empty if they cannot be read."""
    # Version 2 of cgroups, version 1, and version 1 in a container, which sees only its own.
    for file in ".{}/cpuset.cpus.effective", "cpuset{}/cpuset.cpus", "cpuset/cpuset.cpus":
        with suppress(OSError):
            group = os.fsdecode((_PROC / "self/cpuset").read_bytes().strip())
            return _listed(_CGROUPS / file.format(group))
    return set()


def _listed(path: Path) -> set[int]:
    """Read a list of CPUs, such as ``0-3,8``."""
    spans = re.findall(r"(\d+)-?(\d*)", path.read_text())
    return {core for low, high in spans for core in range(int(low), int(high or low) + 1)}
