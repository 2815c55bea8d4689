"""Follows submitted jobs until they end."""

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from paropt_hpc._util import nfs
from paropt_hpc.cluster import slurm_commands
from paropt_hpc.cluster.job import Array, Job

_MAX_PAUSES = 30  # between two queries; the controller serves all users of the cluster
_ENDED = {
    "BOOT_FAIL",
    "CANCELLED",
    "COMPLETED",
    "DEADLINE",
    "FAILED",
    "NODE_FAIL",
    "OUT_OF_MEMORY",
    "PREEMPTED",
    "TIMEOUT",
}


def follow(
    job: Job, number: str, show: Callable[[str], None], pause: float = 1.0, cluster: str = ""
) -> tuple[str, str]:
    """Show the states of a job and the new lines of its log until it ends.

    Return its last state, such as COMPLETED, and status and signal of its script, such as ``0:0``.
    """
    log = job.folder / f"{job.name}-{number}.out"
    controller, state, shown = _Controller(show, pause, cluster), "", 0
    while True:
        if (records := controller.describe(number)) is not None:
            described = records[0] if records else {}
            now, code = described.get("JobState", "UNKNOWN"), described.get("ExitCode", "unknown")
            if not records:
                now, code = controller.accounted(number).get(number, (now, code))
            chosen = Path(described.get("StdOut", log))
            if nfs.exists(chosen) and chosen.is_file():
                log = chosen
            if ended := now in _ENDED or not records:  # first the last lines, then the state
                _show_tail(log, shown, show)
            if now != state:
                reason = described.get("Reason", "None")
                show(f"job {number}: {now}" + (f" ({reason})" if reason != "None" else ""))
                state = now
            if ended:
                return now, code
        for seconds in controller.pauses():
            shown = _show_tail(log, shown, show)
            time.sleep(seconds)


def follow_arrays(
    arrays: Mapping[str, Array], show: Callable[[str], None], pause: float = 1.0, cluster: str = ""
) -> Counter[str]:
    """Show how many array elements are in each state, until all have ended.

    `arrays` are by job number, and the result counts the elements by their last state.
    """
    states = {(job, each): "PENDING" for job, array in arrays.items() for each in array.elements}
    shown: Counter[str] = Counter()
    controller, alive = _Controller(show, pause, cluster), set(arrays)
    while True:
        for job in sorted(alive):
            if (records := controller.describe(job)) is None:
                continue
            for described in records:
                states |= {(job, each): described["JobState"] for each in _elements(described)}
            if all(described["JobState"] in _ENDED for described in records):
                alive.remove(job)
                unseen = [each for each in arrays[job].elements if states[job, each] not in _ENDED]
                past = controller.accounted(job) if unseen else {}
                states |= {(job, e): past.get(f"{job}_{e}", ["UNKNOWN"])[0] for e in unseen}
        counts = Counter(states.values())
        if counts != shown:
            show(", ".join(f"{count} {state}" for state, count in sorted(counts.items())))
            shown = counts
        if not alive:
            return counts
        time.sleep(sum(controller.pauses()))


class _Controller:
    """Asks for the state of jobs, ever more rarely, and outlasts failures to answer.

    The time between two queries grows from 2 to 30 pauses of `pause` seconds. `cluster` is that of
    the jobs, if it is not the local one.
    """

    def __init__(self, show: Callable[[str], None], pause: float, cluster: str) -> None:
        self._show, self._pause, self._cluster = show, pause, cluster
        self._pauses, self._answers = 2, True

    def describe(self, number: str) -> list[dict[str, str]] | None:
        """Return the records of a job or its elements: empty if forgotten, None without answer."""
        done = slurm_commands.ask(
            "scontrol", "show", "job", "--oneliner", number, cluster=self._cluster
        )
        answered = self._answers
        self._answers = not done.returncode or slurm_commands.is_forgotten(done)
        if not self._answers:
            if answered:
                self._show(f"Slurm does not answer ({done.stderr.strip()}); trying again")
            return None
        return [record for record in slurm_commands.records(done.stdout) if "JobState" in record]

    def accounted(self, number: str) -> dict[str, tuple[str, str]]:
        """Return state and exit code of a forgotten job or its elements, if the site keeps them."""
        query = ["sacct", "-nXP", "--format=JobID,State,ExitCode", f"--jobs={number}"]
        if self._cluster:  # unlike the other commands, sacct does not read SLURM_CLUSTERS
            query.append(f"--clusters={self._cluster}")
        text = slurm_commands.ask(*query, cluster=self._cluster).stdout
        rows = re.findall(r"^(\w+)\|(\w+).*\|(.*)$", text, re.MULTILINE)
        return {name: (state, code) for name, state, code in rows}

    def pauses(self) -> Iterator[float]:
        """Yield the pauses before the next query."""
        yield from [self._pause] * self._pauses
        self._pauses = min(_MAX_PAUSES, self._pauses * 3 // 2)


def _elements(described: Mapping[str, str]) -> tuple[int, ...]:
    """Return the array elements of a record; pending ones share one, whose list may be cut off."""
    listed = re.sub(r",?[^,]*\.\.\..*|%.*", "", described.get("ArrayTaskId", ""))
    return Array.parse(listed).elements


def _show_tail(log: Path, shown: int, show: Callable[[str], None]) -> int:
    """Show the complete lines of a log after position `shown`; return the new position."""
    nfs.refresh(log)
    if not log.exists():
        return shown
    with log.open("rb") as file:
        file.seek(shown)
        whole, newline, _ = file.read().rpartition(b"\n")
    for line in whole.decode(errors="replace").split("\n") if newline else []:
        show(line)
    return shown + len(whole) + len(newline)
