"""A job step that tells whether any process of the job could act on a signal.

The step is named ``paropt-handler-probe``, and runs `handler_scan` on every node, shortly before
the time limit. It needs Slurm 22.05. Whatever it cannot see counts as a process that handles the
signal.
"""

import os
import re
import select
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.cluster.supervisor import handler_scan, job_steps
from paropt_hpc.cluster.supervisor.scontrol import HANDLER_PROBE, Controller

# All in seconds.
_PATIENCE = 5  # for the first reports, and for a new step to show its processes
_MAX_AGE = 10  # of a node's report
_POLL_STEPS = 5
_CLOSING = 2
_REPORT = re.compile(rf"{handler_scan.MARK} (\d+) (\d+) (.*)")  # a task prolog may print as well


class _Report(NamedTuple):
    arrived: float
    handled: int  # signals as bits


class HandlerProbe:
    """Watches the steps of a job, and the program whose tasks write to the folder `records`."""

    def __init__(
        self, controller: Controller, hosts: Sequence[str], records: str, *, by_srun: bool
    ) -> None:
        self._controller = controller
        self._nodes = len(hosts)
        self._by_srun = by_srun
        self._clock = Stopwatch(_PATIENCE)
        self._reports: dict[str, _Report] = {}
        self._partial_line = ""
        self._found: set[str] = set()
        self._listed: dict[str, float] = {}  # Slurm's steps, each with the time since when
        self._listed_at = -float(_POLL_STEPS)
        self._srun: subprocess.Popen[bytes] | None = None
        if controller.has_overlapping_steps():
            script = handler_scan.__file__, controller.environ["SLURM_JOB_ID"], records
            python = sys.executable, "-I", "-S"
            self._srun = subprocess.Popen(
                [*job_steps.on_each_node(hosts, HANDLER_PROBE), "--input=all", *python, *script],
                env=job_steps.helper_environment(controller.environ, hosts),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )

    def update(self, seconds: float = 0) -> None:
        """Read the new reports, waiting so long for one; call it often."""
        while self._srun and (pipe := self._srun.stdout):
            if not select.select([pipe], [], [], seconds)[0]:
                break
            if more := os.read(pipe.fileno(), 65536):
                self._take(more.decode(errors="replace"))
            else:
                self.close()
            seconds = 0
        if self._srun and (now := self._clock.read()) - self._listed_at >= _POLL_STEPS:
            numbers = (step.rpartition(".")[2] for step in self._controller.steps())
            self._listed = {one: self._listed.get(one, now) for one in numbers}
            self._listed_at = now

    def may_handle(self, number: int) -> bool:
        """Return False only if it is certain that no process catches or blocks a signal."""
        self.update()
        while self._srun and len(self._reports) < self._nodes and self._clock.read() < _PATIENCE:
            self.update(0.1)
        now = self._clock.read()
        fresh = [one for one in self._reports.values() if now - one.arrived < _MAX_AGE]
        if self._srun is None or len(fresh) < self._nodes or self._misses_a_step():
            return True
        return any(one.handled >> (number - 1) & 1 for one in fresh)

    def close(self) -> None:
        """End the step."""
        srun, self._srun = self._srun, None
        if srun is None:
            return
        with srun:
            try:
                srun.communicate(timeout=_CLOSING)
            except subprocess.TimeoutExpired:
                srun.kill()

    def _take(self, text: str) -> None:
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        for report in filter(None, map(_REPORT.search, lines)):
            self._reports[report[1]] = _Report(self._clock.read(), int(report[2]))
            self._found.update(report[3].split())

    def _misses_a_step(self) -> bool:
        """Return whether a step has shown no process, as one in another namespace would."""
        if not (handler_scan.PROGRAM in self._found or self._found & self._listed.keys()):
            return self._clock.read() > _PATIENCE
        old = {one for one, since in self._listed.items() if self._listed_at - since >= _PATIENCE}
        unnumbered = int(self._by_srun and handler_scan.PROGRAM in self._found)
        return len(old - self._found) > unnumbered
