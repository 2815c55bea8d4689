"""The faults: each function disturbs runs, and raises `BrokenPromise` where one is broken.

Some return the lost work: the repeated calls of user code, and all calls that the run needs.
"""

import re
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from jobs import PATIENCE, Job, small_disk
from lab import Lab
from user_code import FAILURES, MESSAGE

END = 10  # seconds within which a dead rank ends the others
DEADLINE = 10  # seconds that ranks wait for one that hangs; the value of PAROPT_TIMEOUT

DETERMINISTIC = (
    (),
    ("compress.method=topk", "compress.density=0.05", "compress.momentum_correction=true"),
    ("compress.method=quantize", "compress.values=qsgd4", "train.optimizer=adam"),
    ("strategy.name=localsgd", "strategy.period=5", "strategy.outer_momentum=0.3"),
    ("strategy.name=gossip", "strategy.tracking=true"),
    ("strategy.name=choco", "compress.method=topk", "compress.density=0.1"),
)
NONDETERMINISTIC = (("strategy.name=async-gossip",), ("strategy.name=parameter-server",))

CHANGES = {
    "train": ("train.lr=0.2", "train.epochs=4", "run.seed=1", "compress.method=topk"),
    "optimize": ("algorithm.population=20", "budget.generations=20", "run.seed=1"),
    "tune": ("tune.seed=1", "tune.trials=5", "space.train.lr.high=0.2"),
}

# Calls of user code that a kill may cost a rank, the interrupted one included: the steps since the
# last checkpoint, a whole trial, or the evaluations that are not in the table yet.
MAX_REPEATED = {"train": 8, "optimize": 4, "tune": 20}

Lost = tuple[int, int]


class Fault(NamedTuple):
    """A fault and the command that it disturbs."""

    name: str
    command: str
    inject: Callable[[Lab], Lost | None]


class Undisturbed:
    """A run without a fault: the reference for a disturbed and resumed run."""

    def __init__(self, lab: Lab, command: str, ranks: int, options: Sequence[str] = ()) -> None:
        self.lab, self.command, self.ranks, self.options = lab, command, ranks, options
        with lab.start(command, ranks, *options, run="undisturbed") as job:
            job.expect(job.wait() == 0, "a run without a fault has failed")
            self.result = lab.result(command, "undisturbed")
            job.expect(self.result, "status 0 without a result")
        self.calls = lab.calls("undisturbed")

    def compare(self, job: Job, run: str | Path = "run") -> None:
        """Expect a job to end with the same result."""
        job.expect(job.wait() == 0, "the run has failed")
        found = self.lab.result(self.command, run)
        job.expect(found, "status 0 without a result")
        if self.options not in NONDETERMINISTIC:
            differs = [name for name in self.result if found.get(name) != self.result[name]]
            job.expect(not differs, f"the fault has changed the result: {differs[:4]}")

    def resume(
        self, run: str = "run", root: Path | None = None, *, saved: bool = True, **place: Any
    ) -> Lost:
        """Resume a run, compare its result, return the lost work: little if it was saved."""
        start = partial(self.lab.start, self.command, self.ranks, *self.options)
        with start(run=run, resume=True, **place) as job:
            self.compare(job, run if root is None else root / run)
            lost = max(0, self.lab.calls() - self.calls)
            most = MAX_REPEATED[self.command] * self.ranks
            little = lost <= most or not saved or self.options in NONDETERMINISTIC
            job.expect(little, f"{lost} calls were repeated, expected at most {most}")
        return lost, self.calls


def killed(lab: Lab, command: str, victim: str) -> Lost:
    """Kill a run at a random moment; resumed, it ends as if nothing had happened."""
    ranks = lab.rng.choice((2, 3))
    options = lab.rng.choice(DETERMINISTIC + NONDETERMINISTIC) if command == "train" else ()
    undisturbed = Undisturbed(lab, command, ranks, options)
    moment = lab.rng.randrange(undisturbed.calls // 10, undisturbed.calls * 7 // 10)
    with lab.start(command, ranks, *options) as job:
        job.until(lambda: lab.calls() >= moment, f"call {moment}")
        if victim == "checkpoint":
            job.until(lambda: any(lab.folder.glob("run/checkpoints/.*.tmp")), "checkpoint")
        job.signal(signal.SIGKILL, lab.rng.randrange(ranks) if victim == "rank" else None)
        job.expect(job.wait(END) != 0, "status 0 after a kill")
    return undisturbed.resume()


def interrupted(lab: Lab, command: str, number: int | None = None) -> Lost:
    """Press Ctrl-C, or signal one rank; the run saves, and prints the command that resumes it."""
    undisturbed = Undisturbed(lab, command, lab.rng.choice((2, 3)))
    with lab.start(command, undisturbed.ranks) as job:
        job.until(lambda: lab.calls() >= undisturbed.calls // 3, "a third of the calls")
        if number is None:
            job.interrupt()
        else:
            job.signal(number, lab.rng.randrange(undisturbed.ranks))
        job.expect(job.wait() != 0, "status 0 though the run was stopped")
        job.expect("--resume" in job.output, "the command that resumes is not named")
        job.expect(command == "train" or "best" in job.output, "the best point is not named")
    return undisturbed.resume()


def fail_user_code(lab: Lab, command: str, how: str, ranks_per_trial: int = 1) -> None:
    """Make user code fail on one rank; it costs a trial or an evaluation, or ends all ranks."""
    options = (f"tune.ranks_per_trial={ranks_per_trial}",) if command == "tune" else ()
    rank, silent = lab.rng.choice((1, 2)), how in ("hang", "stop")
    reported = how in ("raise", "exit 0", "exit with a text")
    limit = {"PAROPT_TIMEOUT": str(DEADLINE)} if silent else {}
    fault = f"{how},{rank},{lab.rng.randrange(10, 30)}"
    with lab.start(command, 3, *options, CHAOS_FAULT=fault, **limit) as job:
        job.until(lambda: lab.calls() > 0, "first call")
        job.until((lab.folder / "run.calls/fault").exists, f"fault {fault}")
        if reported and command != "train":
            job.expect(job.wait() == 0, "one failure has ended the whole run")
            job.expect(_failures(lab, command) == 1, "the failure is not in the results")
            return
        status = job.wait(DEADLINE + END if silent else END)
        # MPICH's launcher takes a rank that ends by `_exit(0)` for one that is done.
        job.expect(status != 0 or how == "_exit 0", "status 0 without a result")
        job.expect(not (lab.folder / "run/summary.json").exists(), "a summary without a result")
        expected = [f"rank {rank}"] if reported or silent else []
        expected += [MESSAGE] if how in ("raise", "exit with a text") else []
        for words in expected:
            job.expect(words in job.output, f"the output lacks {words!r}")


def other_setting(lab: Lab, command: str) -> None:
    """Give one rank another setting; the run does not start, and names the setting."""
    change = lab.rng.choice(CHANGES[command])
    with lab.start(command, 3, odd=[change], PAROPT_TIMEOUT=str(DEADLINE)) as job:
        _expect_refusal(lab, job, change.partition("=")[0], "rank 2")


def each_setting(lab: Lab, command: str) -> None:
    """Change each setting in turn on one rank, within one job."""
    program = [lab.programs.python, str(Path(__file__).with_name("settings.py")), command]
    words = [lab.programs.mpiexec, "-n", "2", *program]
    with lab.launch(words, PAROPT_TIMEOUT=str(DEADLINE)) as job:
        status = job.wait(5 * PATIENCE)
        only = re.fullmatch(r"\d\d settings are compared", job.output)
        job.expect(status == 0 and only, "not all settings are compared by name")


def other_file(lab: Lab, command: str) -> None:
    """Give one rank another file of the same name and shape."""
    other = lab.folder / "other"
    lab.write_files(other, seed=1)
    with lab.start(command, 3, odd_folder=other, PAROPT_TIMEOUT=str(DEADLINE)) as job:
        _expect_refusal(lab, job, "data", "rank 2")


def _expect_refusal(lab: Lab, job: Job, *names: str) -> None:
    status = job.wait()
    job.expect(not lab.calls(), "ranks that disagree have started")
    job.expect(status != 0, "status 0 though ranks disagree")
    for name in names:
        job.expect(name in job.output, f"the output lacks {name}")


def two_jobs(lab: Lab, command: str) -> None:
    """Start a second job in the run folder of a running one; only the second is refused."""
    undisturbed = Undisturbed(lab, command, 2)
    hold = lab.folder / "hold"
    hold.touch()
    with lab.start(command, 2, CHAOS_HOLD=str(hold)) as first:
        first.until(lambda: lab.calls() > 0, "first call")
        with lab.start(command, 2, resume=True) as second:
            second.expect(
                second.wait() != 0, "a second job has started in the folder of a running one"
            )
            second.expect(socket.gethostname() in second.output, "the output lacks the host")
        hold.unlink()
        undisturbed.compare(first)


def large_model(lab: Lab, command: str) -> None:
    """Train 10 million parameters on 2 ranks that can share 64 MB."""
    with small_disk(Path("/dev/shm"), "64m") as (enter, _):
        options = ("model.options={hidden=3200}", "train.epochs=1", "train.batch=240")
        with lab.start(command, 2, *options, enter=enter) as job:
            job.expect(job.wait() == 0, "a model larger than /dev/shm cannot be trained")
            job.expect(lab.result(command), "status 0 without a result")


def many_trials(lab: Lab, command: str) -> None:
    """Run 200 trials of one step, each on two ranks that can share 64 MB."""
    trial = lab.folder / "trial.toml"
    text = trial.read_text().replace("hidden = 80", "hidden = 700")
    trial.write_text(text.replace("epochs = 2", "epochs = 1").replace("batch = 48", "batch = 480"))
    with small_disk(Path("/dev/shm"), "64m") as (enter, _):
        options = ("tune.ranks_per_trial=2", "tune.trials=200")
        with lab.start(command, 3, *options, enter=enter) as job:
            job.expect(job.wait(5 * PATIENCE) == 0, "shared memory has run out")
            trials = lab.result(command).values()
            completed = [trial for trial in trials if trial["status"] == "ok"]
            job.expect(len(completed) == 200, f"only {len(completed)} trials are complete")


def full_disk(lab: Lab, command: str, at: str) -> Lost:
    """Fill the disk; the run ends with one line, and can be resumed once there is space."""
    never = ("checkpoint.every_steps=9999", "checkpoint.every_epochs=99")
    undisturbed = Undisturbed(lab, command, 2, () if at == "checkpoint" else never)
    disk = lab.folder / "disk"
    disk.mkdir()
    with small_disk(disk, "8m") as (enter, root):
        there = Path(f"{root}{disk}")
        awaited = "run/checkpoints/step-*" if at == "checkpoint" else "run/metrics.jsonl"
        place = {"run": "disk/run", "enter": enter}
        with lab.start(command, 2, *undisturbed.options, **place) as job:
            job.until(lambda: any(f.stat().st_size for f in there.glob(awaited)), at)
            with suppress(OSError), (there / "filler").open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(4096))
            job.expect(job.wait() != 0, "status 0 with a full disk")
            job.expect("No space left" in job.output, "the full disk is not reported")
            job.expect("Traceback" not in job.output, "a traceback instead of one line")
        (there / "filler").unlink()
        saved = at == "checkpoint"
        return undisturbed.resume(root=Path(f"{root}{lab.folder}"), saved=saved, **place)


def _failures(lab: Lab, command: str) -> int:
    """Return how many evaluations or trials of a finished run have failed; -1 without a result."""
    found = lab.result(command)
    if command == "optimize":
        return sum(found["failures"].values()) if found else -1
    return sum(trial["status"] != "ok" for trial in found.values()) if found else -1


_ALL = ("train", "optimize", "tune")
_FAULTS: list[tuple[str, Callable[..., Lost | None], dict[str, Any], Sequence[str]]] = [
    ("kill -9 of a rank", killed, {"victim": "rank"}, _ALL),
    ("kill -9 of the job", killed, {"victim": "job"}, _ALL),
    ("kill -9 during a checkpoint", killed, {"victim": "checkpoint"}, ("train", "optimize")),
    ("Ctrl-C", interrupted, {}, _ALL),
    ("SIGINT to a rank", interrupted, {"number": signal.SIGINT}, _ALL),
    ("SIGTERM to a rank", interrupted, {"number": signal.SIGTERM}, _ALL),
    ("another setting on one rank", other_setting, {}, _ALL),
    ("each setting on one rank", each_setting, {}, _ALL),
    ("another data file on one rank", other_file, {}, ("train", "tune")),
    ("two jobs in one run folder", two_jobs, {}, _ALL),
    ("model larger than /dev/shm", large_model, {}, ("train",)),
    ("200 trials, small /dev/shm", many_trials, {}, ("tune",)),
    ("disk full at a checkpoint", full_disk, {"at": "checkpoint"}, ("train",)),
    ("disk full at the metrics", full_disk, {"at": "metrics"}, ("train",)),
    *((f"user code: {how}", fail_user_code, {"how": how}, _ALL) for how in FAILURES),
    *(
        (f"trial of 2 ranks: {how}", fail_user_code, {"how": how, "ranks_per_trial": 2}, ("tune",))
        for how in ("raise", "exit 0", "kill -9", "hang")
    ),
]
FAULTS = [
    Fault(name, command, partial(inject, command=command, **details))
    for name, inject, details, commands in _FAULTS
    for command in commands
]
