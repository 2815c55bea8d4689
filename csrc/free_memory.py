"""How much memory is free for the compilers of setup.py and for the workers of the tests."""

import math
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

# What two compilers need for the two largest files, with pip beside them, and each further one.
TWO_COMPILERS_BYTES = 4.5e9
COMPILER_BYTES = 0.6e9
# The folder of the control groups by controller, which is unnamed in version 2.
CGROUPS = {"": "sys/fs/cgroup", "memory": "sys/fs/cgroup/memory"}
# Files of both versions, and the key in each. The last covers the groups above a container.
LIMITS = {
    "memory.max": "",
    "memory.high": "",
    "memory.limit_in_bytes": "",
    "memory.stat": "hierarchical_memory_limit",
}
# The keys of memory.stat with what the kernel cannot take back, as it can the cache of files.
USED = {"": ("anon", "shmem"), "memory": ("total_rss", "total_shmem")}


def compilers(free: float, most: float = math.inf) -> int:
    """Return how many may run at once with `free` bytes: as many as are asked for, or as fit."""
    if given := os.environ.get("PAROPT_BUILD_JOBS"):
        return int(given)
    spare = free - TWO_COMPILERS_BYTES
    fitting = 2 + spare / COMPILER_BYTES if spare >= 0 else 1
    return int(min(len(os.sched_getaffinity(0)), most, fitting))


def free_bytes(environ: Mapping[str, str] = os.environ, root: Path = Path("/")) -> float:
    """Return what the machine, the control groups and the Slurm job of this process all leave."""
    available = 1024 * _number(root / "proc/meminfo", "MemAvailable:", math.inf)
    return min(available, _of_job(environ), *_of_cgroups(root))


def _of_job(environ: Mapping[str, str]) -> float:
    """Slurm may enforce its limit without a control group, by killing the job that exceeds it."""

    def number(name: str) -> int:
        return int(environ[name]) if environ.get(name, "").isdecimal() else 0

    per_cpu = number("SLURM_MEM_PER_CPU") * number("SLURM_CPUS_ON_NODE")
    return 2**20 * (number("SLURM_MEM_PER_NODE") or per_cpu or math.inf)


def _of_cgroups(root: Path) -> Iterator[float]:
    """Yield what is left of each limit. That of a job or container is on a group further up."""
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        for controller in CGROUPS.keys() & controllers.split(","):
            own = Path(group.lstrip("/"))
            for folder in (root / CGROUPS[controller] / part for part in (own, *own.parents)):
                limit = min(_number(folder / name, key, math.inf) for name, key in LIMITS.items())
                used = sum(_number(folder / "memory.stat", key, 0) for key in USED[controller])
                yield limit - used


def _number(file: Path, key: str, default: float) -> float:
    found = re.search(rf"^{key} *(\d+)\b", _text(file), re.MULTILINE)
    return int(found[1]) if found else default


def _text(file: Path) -> str:
    try:
        return file.read_text()
    except OSError:
        return ""
