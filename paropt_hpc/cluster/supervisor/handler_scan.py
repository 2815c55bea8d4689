"""Reports which signals a job handles on this node: ``python handler_scan.py JOB RECORDS``.

It prints a line every second, until its input ends: `MARK`, the number of the node, the handled
signals as bits, and the steps that it has found. It must start quickly beside a running program,
so it imports nothing of the package.
"""

import contextlib
import functools
import operator
import os
import select
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

MARK = "paropt-handlers"
PROGRAM = "program"  # stands for the step whose tasks write to RECORDS

_INTERVAL = 1  # seconds
_SAMPLES = 5
_SAMPLE_PAUSE = 0.02  # seconds
_ALL_SIGNALS = 2**64 - 1
_KERNEL_THREAD = 0x200000  # PF_KTHREAD, among the flags of a process
_TASK = "/cluster/supervisor/rank_wrapper.py"
_HELPER = "paropt_hpc.cluster.supervisor"


class Process(NamedTuple):
    """A process of this node."""

    pid: int
    name: str
    command: list[str]
    variables: list[str]  # as at its start; empty if they cannot be read

    @property
    def is_task(self) -> bool:
        """Whether it is `rank_wrapper`, which blocks all signals only to pass them on."""
        return len(self.command) > 4 and self.command[3].endswith(_TASK)

    def step(self, job: str) -> str:
        """Return the number of its step in a job; empty if its variables name none."""
        if f"SLURM_JOB_ID={job}" not in self.variables:
            return ""
        values = dict(one.partition("=")[::2] for one in self.variables)
        return values.get("SLURM_STEP_ID", "")


def _read(pid: int, name: str) -> str:
    with contextlib.suppress(OSError):
        return os.fsdecode(Path(f"/proc/{pid}/{name}").read_bytes())
    return ""


def _children() -> dict[int, list[Process]]:
    """Return the processes by parent; 0 stands for a parent that /proc does not show."""
    pids = {int(entry.name) for entry in Path("/proc").glob("[0-9]*")}
    stats = {pid: stat for pid in pids if (stat := _read(pid, "stat"))}
    children: dict[int, list[Process]] = {}
    for pid, stat in stats.items():
        name, _, rest = stat.partition("(")[2].rpartition(")")
        parent, *_, flags = map(int, rest.split()[1:7])
        if flags & _KERNEL_THREAD:
            continue
        variables = _read(pid, "environ").split("\0")
        process = Process(pid, name, _read(pid, "cmdline").split("\0"), variables)
        children.setdefault(parent if parent in stats else 0, []).append(process)
    return children


def _members(
    children: Mapping[int, list[Process]], job: str, records: str
) -> Iterator[tuple[str, Process]]:
    """Yield the processes of a job's steps, with the step; a child may have other variables."""
    pending = [("", one) for one in children.get(0, [])]
    while pending:
        step, process = pending.pop()
        if process.is_task and process.command[4] == records:
            step = PROGRAM
        elif _HELPER in process.command or process.pid == os.getpid():
            step = ""
        else:
            step = step or process.step(job)
        if step:
            yield step, process
        pending += [(step, child) for child in children.get(process.pid, [])]


def _sample(pid: int, *, sees_waits: bool) -> tuple[int, int]:
    """Return the signals that the main thread catches, and blocks; helpers often block all."""
    fields = dict(line.partition(":\t")[::2] for line in _read(pid, "status").splitlines())
    if not fields or (fields["State"][0] in "ZX" and fields["Threads"] == "1"):
        return 0, 0
    # Inside sigwait, Linux shows the awaited signals as not blocked.
    if "sigtimedwait" in _read(pid, "wchan"):
        return _ALL_SIGNALS, 0
    may_wait = fields["State"][0] == "S" and not sees_waits
    return int(fields["SigCgt"], 16), _ALL_SIGNALS if may_wait else int(fields["SigBlk"], 16)


def _handled(pids: Sequence[int], *, sees_waits: bool) -> int:
    """Sample repeatedly, since starting a thread or a child blocks all signals for a moment."""
    handled, blocked = 0, dict.fromkeys(pids, _ALL_SIGNALS)
    for _ in range(_SAMPLES):
        for pid in pids:  # one that is preempted as it enters sigwait shows nothing at first
            catches, blocks = _sample(pid, sees_waits=sees_waits)
            handled |= catches
            blocked[pid] &= blocks
        time.sleep(_SAMPLE_PAUSE)
    return functools.reduce(operator.or_, blocked.values(), handled)


def look(job: str, records: str) -> tuple[int, set[str]]:
    """Return the signals that the job's processes may handle, as bits, and the steps found."""
    members = list(_members(_children(), job, records))
    # srun catches signals only to end its step, whose processes count for themselves.
    pids = [one.pid for _, one in members if not one.is_task and one.name != "srun"]
    sees_waits = any(_read(one.pid, "wchan") not in ("", "0") for _, one in members)
    return _handled(pids, sees_waits=sees_waits), {step for step, _ in members}


def main(job: str, records: str) -> None:
    """Report until the supervisor closes the input."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # they are meant for the ranks
    node = os.environ.get("SLURM_NODEID", "0")
    while True:
        handled, steps = look(job, records)
        os.write(1, f"{MARK} {node} {handled} {' '.join(steps)}\n".encode())
        if select.select([sys.stdin], [], [], _INTERVAL)[0]:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
