"""The signature in a lock's file, which names the job and the process that have taken it."""

import os
import platform
import re
from typing import NamedTuple, Self
from uuid import uuid4

from paropt_hpc import launchers
from paropt_hpc._inherited import hosts_in

# How schedulers name a job.
_JOBS = {"SLURM_JOB_ID": "Slurm job", "PBS_JOBID": "PBS job", "LSB_JOBID": "LSF job"}
_IMPORT = uuid4().hex  # containers repeat both the names of hosts and the IDs of processes


class Holder(NamedTuple):
    """The lines of a lock's file."""

    owner: str = ""  # job and host
    launch: str = ""
    restarts: str = ""  # of a Slurm job
    node: str = ""  # as Slurm calls it
    process: str = ""

    @classmethod
    def this(cls) -> Self:
        """Return the signature of this process."""
        return cls(
            f"{_job()} on host {platform.node()}",
            _launch(),
            str(_restarts()),
            os.environ.get("SLURMD_NODENAME", ""),
            f"{_IMPORT}-{os.getpid()}",
        )

    @classmethod
    def parse(cls, content: bytes) -> Self:
        """Return the signature in a file. After a crash, that may hold only zeros."""
        lines = content.decode(errors="replace").strip("\0 \n").split("\n")
        return cls(*lines[: len(cls._fields)])

    def encode(self) -> bytes:
        """Return the content of the file."""
        return "\n".join(self).encode()

    @property
    def is_signature(self) -> bool:
        """Whether the file is empty or ours, and not a user's own with that name."""
        return not self.owner or " on host " in self.owner

    @property
    def is_this_launch(self) -> bool:
        """Whether a rank of this launch has written it."""
        return bool(self.launch) and self.launch == _launch()

    @property
    def is_this_job(self) -> bool:
        """Whether any start of this job has."""
        return self.owner.startswith(f"{_job()} ")

    @property
    def is_earlier_start(self) -> bool:
        """Whether this job has been requeued since, or has lost the holder's node."""
        if not self.is_this_job or self.is_later_start:
            return False
        nodes = hosts_in(os.environ.get("SLURM_JOB_NODELIST", ""))
        return self._start < _restarts() or bool(self.node and nodes and self.node not in nodes)

    @property
    def is_later_start(self) -> bool:
        """Whether this process is left over from before its job was requeued."""
        return self.is_this_job and self._start > _restarts()

    @property
    def _start(self) -> int:
        if self.restarts.isdecimal():
            return int(self.restarts)
        step = re.match(r"step \d+ (\d+) ", self.launch)  # all that releases up to 0.14.0 note
        return int(step[1]) if step else _restarts()


def _restarts() -> int:
    return launchers.number(os.environ, ["SLURM_RESTART_COUNT"]) or 0


def _launch() -> str:
    """Return a text that this rank shares only with ranks of its launch; empty without one."""
    if launchers.is_srun(os.environ):
        names = "SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID"
        return "step " + " ".join(os.environ.get(name, "0") for name in names)
    if launchers.find(os.environ):
        return f"child of {os.getppid()} on {platform.node()}"
    return ""


def _job() -> str:
    """Return the scheduler's name for this job; without one, that of the process."""
    for variable, label in _JOBS.items():
        if os.environ.get(variable):
            return f"{label} {os.environ[variable]}"
    return f"process {os.getpid()}"
