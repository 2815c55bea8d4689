"""How much memory is free for the compilers of setup.py and for the workers of the tests."""

import math
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

# By controller, which is unnamed in version 2: its folder, its limits, and the line of memory.stat
# with what the kernel cannot take back, as it can the cache of files.
CGROUPS = {
    "": ("sys/fs/cgroup", ["memory.max", "memory.high"], "anon"),
    "memory": ("sys/fs/cgroup/memory", ["memory.limit_in_bytes"], "total_rss"),
}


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
            top, limits, used = CGROUPS[controller]
            own = Path(group.lstrip("/"))
            for folder in (root / top / part for part in (own, *own.parents)):
                limit = min(_number(folder / name, "", math.inf) for name in limits)
                yield limit - _number(folder / "memory.stat", used, 0)


def _number(file: Path, key: str, default: float) -> float:
    found = re.search(rf"^{key} *(\d+)\b", _text(file), re.MULTILINE)
    return int(found[1]) if found else default


def _text(file: Path) -> str:
    try:
        return file.read_text()
    except OSError:
        return ""
