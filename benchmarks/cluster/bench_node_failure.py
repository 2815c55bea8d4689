"""Kill one of three nodes under jobs of ``paropt submit --nodes 2-3``, on a real Slurm.

Needs root and the packages of ``make test-slurm``. Each job has a cluster of its own, and several
run at once. Runs that are in the JSON file are not repeated.
"""

import json
import random
import re
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[2] / "tests" / "slurm"))

from cluster import Cluster, why_not
from harness.results import Result, Runs, runs_parser

PATIENCE = 240  # seconds for a job
OBJECTIVE = """
import time
def cost(point):
    time.sleep(0.1)
    with open("progress", "a") as file:
        file.write(f"{time.time()} {point['x']!r},{point['y']!r}\\n")
    return point["x"] ** 2 + point["y"] ** 2
"""
SEARCH = """
objective.function = "objective:cost"
space.x = { low = -5.0, high = 5.0 }
space.y = { low = -5.0, high = 5.0 }
budget.evaluations = 144
"""
ISLANDS = """
algorithm = { name = "de", population = 6 }
islands.count = 3
islands.interval = 2
islands.replacement = "nearest"
"""
TRAINING = "train = { epochs = 30, batch = 96 }\ncheckpoint.every_steps = 20\n"


class Kind(NamedTuple):
    """A job: its settings, and a file that gets a line for each piece of work."""

    settings: str | None  # None: the PyTorch script
    lines: int
    progress: str = "progress"


KINDS = {
    "training": Kind(TRAINING, 30, "run/metrics.jsonl"),
    "PeriodicSync": Kind(None, 400),
    "islands": Kind(SEARCH + ISLANDS + "run.checkpoint_every = 1", 144),
    "asynchronous islands": Kind(SEARCH + ISLANDS + "islands.asynchronous = true", 144),
    "sampler": Kind(SEARCH + 'algorithm.name = "random"', 144),
}
TRAININGS = ("PeriodicSync", "training")
ORDER = (*KINDS, *TRAININGS)


class Job:
    """A submitted job, in the folder of its cluster."""

    def __init__(self, cluster: Cluster, name: str, seed: int) -> None:
        self.cluster, self.folder, self.kind = cluster, cluster.user_folder(), KINDS[name]
        script = Path(__file__).resolve().with_name("node_failure_training.py")
        subject = ["--", sys.executable, str(script), str(seed), str(self.kind.lines)]
        if self.kind.settings:
            (self.folder / "objective.py").write_text(OBJECTIVE)
            (self.folder / "run.toml").write_text(f"run.seed = {seed}\n{self.kind.settings}")
            subject = ["run.toml"]
        submit = sys.executable, "-m", "paropt_hpc", "submit", "--nodes=2-3", "--run-dir=run"
        done = cluster.run("env", "-C", self.folder, *submit, *subject)
        if done.returncode:
            raise RuntimeError(done.stderr)
        self.number, self._deadline = done.stdout.split()[1][:-1], time.monotonic() + PATIENCE

    def read(self, pattern: str) -> str:
        """Return the text of the job's files with such a name."""
        return "".join(path.read_text() for path in self.folder.glob(pattern))

    def progress(self) -> float:
        """Return the share of the work that is done."""
        return self.read(self.kind.progress).count("\n") / self.kind.lines

    def is_saving(self) -> bool:
        """Return whether a checkpoint is half written."""
        try:
            return any(self.folder.glob("run/checkpoints/**/.*.tmp"))
        except FileNotFoundError:
            return False

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition."""
        while not condition():
            if time.monotonic() > self._deadline:
                raise TimeoutError
            time.sleep(0.05)

    def await_new_work(self) -> None:
        """Wait for the first work after the restart, which may first drop some lines."""
        self.until(lambda: "; resuming on" in self.read("run/*.out"))
        seen = [self.progress()]

        def grows() -> bool:
            seen.append(self.progress())
            return seen[-1] > seen[-2]

        self.until(grows)

    def result(self) -> Result:
        """Wait for the end, and return the figures."""
        ended = self.cluster.wait(self.number, "COMPLETED", "FAILED", seconds=PATIENCE)
        summary = json.loads(self.read("run/summary.json") or "{}")
        finished = ended["JobState"] == "COMPLETED" and not summary.get("failures")
        figures = {key: summary.get(key) for key in ("final_loss", "ranks", "evaluations")}
        return {"finished": finished, "requeues": int(ended["Restarts"])} | figures


def disturb(job: Job, kill: int) -> Result:
    """Kill each node in turn at a random moment; every other time at the next checkpoint."""
    rng = random.Random(kill)
    node, share, saving = job.cluster.nodes[(kill - 1) % 3], rng.uniform(0.1, 0.6), False
    waits = kill % 2 and job.kind != KINDS["sampler"]  # a sampler has only its table

    def is_time() -> bool:
        nonlocal saving
        saving = job.is_saving()
        return saving or not waits or job.progress() > 0.8

    job.until(lambda: job.progress() >= share)
    job.cluster.kill_node(node, when=is_time)
    job.await_new_work()
    resumed, log = time.time(), (job.cluster.folder / "log" / "slurmctld.log").read_text()
    down = datetime.fromisoformat(re.findall(r"\[(\S+)\].*Removing failed node", log)[0])
    result = {"node": node, "during_checkpoint": saving, "seconds": resumed - down.timestamp()}
    result |= job.result()
    if result["evaluations"]:
        calls = [line.split() for line in job.read("progress").splitlines()]
        before = {point for ended, point in calls if float(ended) <= down.timestamp()}
        later = [point for ended, point in calls if float(ended) > down.timestamp()]
        result["repeated"] = sum(point in before for point in later)
    return result


def measure(case: Result) -> Result:
    """Run one job on a new cluster."""
    with Cluster(3) as cluster:
        job = Job(cluster, case["kind"], case["seed"])
        try:
            result = job.result() if case["kill"] is None else disturb(job, case["kill"])
        except TimeoutError:
            result = {"finished": False}
        if not result["finished"]:
            print(job.read("run/*.out"), file=sys.stderr)
        return result


def main() -> None:
    """Run the undisturbed trainings, then the kills, with the seed of the median loss."""
    parser = runs_parser(__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seeds", type=int, default=5, help="undisturbed runs of each training")
    parser.add_argument("--jobs", type=int, default=4, help="jobs at the same time")
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    runs, lock = Runs(options.json, again=options.again), threading.Lock()

    def get(case: Result) -> Result:
        def unlocked() -> Result:
            lock.release()
            try:
                return measure(case)
            finally:
                lock.acquire()

        with lock:
            return runs.get(case, 3, unlocked)

    with ThreadPoolExecutor(options.jobs) as pool:
        seeds = range(1, options.seeds + 1)
        whole = [
            *pool.map(get, ({"kind": k, "seed": s, "kill": None} for s in seeds for k in TRAININGS))
        ]
        whole.sort(key=lambda run: run["final_loss"])
        cases = []
        for kill in range(options.kills):
            kind = ORDER[kill % len(ORDER)]
            ordered = [run["seed"] for run in whole if run["kind"] == kind] or [kill]
            cases.append({"kind": kind, "seed": ordered[len(ordered) // 2], "kill": kill})
        if failed := [run["kill"] for run in pool.map(get, cases) if not run["finished"]]:
            sys.exit(f"the jobs of these kills have not finished: {failed}")


if __name__ == "__main__":
    main()
