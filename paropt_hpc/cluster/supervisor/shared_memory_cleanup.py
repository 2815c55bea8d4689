"""Removes the shared memory that killed ranks of an earlier start of this job have left.

MPICH names its segments after job and step, and a requeued job numbers its steps from 0 again. So
new ranks would join the remains of the old ones, and hang. The name is ``mpich_shm_HASH_NODE``,
with the FNV-1a hash of the name that Slurm gives the step (``src/util/mpir_pmi.c`` of MPICH 5).
"""

import os
import re
from collections.abc import Iterable

from paropt_hpc.cluster.supervisor.decisions import JobState
from paropt_hpc.cluster.supervisor.scontrol import Controller

_SEGMENT = re.compile(r"/dev/shm/mpich_(?:shm|vci)_([0-9a-f]{1,8})_[0-9]+")
_MAX_STEPS = 40_000  # Slurm's default for MaxStepCount


def own_segments(paths: Iterable[str], job_id: str) -> list[str]:
    """Return those files that MPICH has named after a step of this job; pure."""
    hashes = {path: int(name[1], 16) for path in paths if (name := _SEGMENT.fullmatch(path))}
    if not hashes:
        return []
    prefixes = _fnv(f"{job_id}."), _fnv(f"slurm.pmix.{job_id}.")  # of PMI-2 and of PMIx
    own = {_fnv(str(step), prefix) for step in range(_MAX_STEPS) for prefix in prefixes}
    return sorted(path for path, value in hashes.items() if value in own)


def _fnv(text: str, value: int = 2166136261) -> int:
    for byte in text.encode():
        value = (value ^ byte) * 16777619 % 2**32
    return value


def remove_leftovers(controller: Controller, job: JobState) -> None:
    """Remove this job's segments from before its present start, on all its nodes."""
    old = "-user", str(os.getuid()), "-name", "mpich_*", "!", "-newermt", f"@{job.start:.0f}"
    found = controller.on_each_node(job.hosts, "find", "/dev/shm", "-maxdepth", "1", *old)
    if own := own_segments(found.stdout.splitlines(), controller.environ["SLURM_JOB_ID"]):
        controller.on_each_node(job.hosts, "rm", "-f", *own)
