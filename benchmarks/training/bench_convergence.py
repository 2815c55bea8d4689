"""Convergence of every strategy on real data, with the same global batch.

python benchmarks/training/bench_convergence.py --data FOLDER --json FILE

Each row is a mean over seeds of runs of ``paropt train`` under mpiexec. FOLDER holds a9a.gz,
a9a.t.gz and the MNIST test images (t10k-*-ubyte.gz); without it the digits of scikit-learn are
used. For each task and number of ranks the strategies take turns, seed by seed, so that other load
on the machine slows all of them alike.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


from harness.results import provenance, write

Settings = dict[str, object]  # "section.key" to value


@dataclass(frozen=True)
class Task:
    """Data, model and settings that all strategies share."""

    name: str
    settings: Settings
    target: float  # mean training loss of an epoch


@dataclass(frozen=True)
class Way:
    """One row of the table."""

    name: str
    settings: Settings
    ranks: tuple[int, ...] = (1, 2, 4)
    tasks: tuple[str, ...] = ("",)  # only tasks whose name contains one of these


TRAIN: Settings = {"train.batch": 96, "train.schedule": "cosine", "train.warmup_epochs": 0.5}
TOPK: Settings = {"compress.method": "topk", "compress.density": 0.01}
SERVER: Settings = {"strategy.name": "parameter-server", "strategy.staleness_policy": "wait"}
SLOW: Settings = {"debug.slow_rank": 1, "debug.slow_factor": 4.0}
WAYS = [
    Way("all-reduce", {}),
    Way("all-reduce, 4 steps accumulated", {"train.accumulate": 4, "train.batch": 24}, (4,)),
    # Nothing is compressed on one rank, nor for the few parameters of the regression.
    Way("all-reduce, Top-k 1 %", TOPK, (2, 4), ("MLP", "CNN")),
    Way(
        "all-reduce, Top-k 1 % with overshoot and warm-up",
        TOPK | {"compress.overshoot": 1.8, "compress.warmup_epochs": 0.5},
        (2, 4),
        ("MLP", "CNN"),
    ),
    Way("local SGD, 4 steps", {"strategy.name": "localsgd", "strategy.period": 4}),
    Way(
        "local SGD, 4 steps, largest 1/16 in two bits",
        {
            "strategy.name": "localsgd",
            "strategy.period": 4,
            "compress.method": "topk",
            "compress.density": 0.0625,
            "compress.values": "two_bit",
            "exchange.scheme": "allgather",  # as between machines, where bytes count
        },
        (2, 4),
        ("MLP", "CNN"),
    ),
    Way("gossip, ring", {"strategy.name": "gossip"}),
    Way(
        "gossip, one-peer exponential",
        {"strategy.name": "gossip", "strategy.topology": "one-peer-exponential"},
    ),
    Way("gossip, asynchronous pairs", {"strategy.name": "async-gossip"}),
    # An update takes as many gradients as there are workers: the same global batch.
    Way("parameter server", SERVER),
    # Only models whose gradients take long enough for a slow rank to matter.
    Way("all-reduce, one slow rank", SLOW, (4,), ("MLP", "CNN")),
    Way("parameter server, one slow rank", SERVER | SLOW, (4,), ("MLP", "CNN")),
]


def tasks_of(data: Path | None) -> list[Task]:
    """Return the tasks for which there is data."""
    if data is None:
        digits: Settings = {"model.hidden": [128], "train.epochs": 20, "train.lr": 0.1}
        return [Task("digits, MLP", TRAIN | digits, 0.1)]
    images = {
        "data.format": "idx",
        "data.train": str(data / "t10k-images-idx3-ubyte.gz"),
        "data.train_labels": str(data / "t10k-labels-idx1-ubyte.gz"),
    }
    adult = {
        "data.format": "libsvm",
        "data.train": str(data / "a9a.gz"),
        "data.test": str(data / "a9a.t.gz"),
        "data.features": 123,
        "data.scale": "none",
    }
    return [
        Task(
            "a9a, logistic regression",
            TRAIN
            | adult
            | {"model.name": "softmax", "train.epochs": 8, "train.batch": 384, "train.lr": 0.05},
            0.33,
        ),
        Task(
            "MNIST-10k, MLP",
            TRAIN
            | images
            | {"model.factory": "image_models:perceptron", "train.epochs": 12, "train.lr": 0.05},
            0.12,
        ),
        Task(
            "MNIST-10k, CNN",
            TRAIN
            | images
            | {"model.factory": "image_models:cnn", "train.epochs": 4, "train.lr": 0.05},
            0.1,
        ),
    ]


def settings_for(task: Task, way: Way, ranks: int, seed: int) -> Settings:
    """Return all settings of one run."""
    merged = task.settings | way.settings | {"run.seed": seed}
    if "train.accumulate" in way.settings:
        merged["train.batch"] = int(str(task.settings["train.batch"])) // 4
    if way.settings.get("strategy.name") == "parameter-server":
        merged["strategy.group"] = max(1, ranks - 1)
    return merged


def run(mpiexec: str, ranks: int, settings: Settings) -> dict[str, Any]:
    """Train once; return the figures of the run."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder)
        (path / "empty.toml").write_text("")
        command = [mpiexec, "-n", str(ranks), sys.executable, "-m", "paropt_hpc", "train"]
        command.append(str(path / "empty.toml"))
        for name, value in (settings | {"run.dir": folder + "/run"}).items():
            command += ["--set", f"{name}={json.dumps(value)}"]
        folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]  # of image_models
        env = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, folders)),
            "PYTHONSAFEPATH": "1",
        }
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
        lines = (path / "run" / "metrics.jsonl").read_text().splitlines()
        summary: dict[str, Any] = json.loads((path / "run" / "summary.json").read_text())
        return {"summary": summary, "epochs": [json.loads(line) for line in lines]}


def to_target(epochs: list[dict[str, Any]], target: float) -> tuple[float, float] | None:
    """Return epochs and seconds until the loss falls to the target, interpolated; None: never."""
    before: dict[str, Any] | None = None
    for record in epochs:
        if record["loss"] <= target:
            if before is None:
                return 1.0, record["wall_s"]
            part = (before["loss"] - target) / (before["loss"] - record["loss"])
            seconds = before["wall_s"] + part * (record["wall_s"] - before["wall_s"])
            return before["epoch"] + part, seconds
        before = record
    return None


def row_of(task: Task, way: Way, ranks: int, runs: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the means over seeds; a target is reached only if every seed reaches it."""
    reached = [to_target(done["epochs"], task.target) for done in runs]
    everywhere = [r for r in reached if r is not None]
    complete = len(everywhere) == len(runs)
    accuracies = [done["summary"]["test_accuracy"] for done in runs]

    def mean(key: str) -> float:
        return statistics.mean(done["summary"][key] for done in runs)

    return {
        "task": task.name,
        "way": way.name,
        "ranks": ranks,
        "seeds": len(runs),
        "epochs_to_target": statistics.mean(r[0] for r in everywhere) if complete else None,
        "seconds_to_target": statistics.median(r[1] for r in everywhere) if complete else None,
        "accuracy": statistics.mean(accuracies),
        "accuracy_spread": max(accuracies) - min(accuracies),
        "bytes_sent_per_rank": mean("bytes_sent_per_rank"),
        "samples_per_s": statistics.median(done["summary"]["samples_per_s"] for done in runs),
        "waiting": statistics.median(waiting(done["summary"]) for done in runs),
    }


def waiting(summary: dict[str, Any]) -> float:
    """Return the share of time in which ranks communicate or wait, the mean over all ranks."""
    seconds = summary["seconds"]
    share: float = (seconds["communicate"] + seconds["wait"]) / sum(seconds.values())
    return share


def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    """Run the selected tasks, numbers of ranks and strategies."""
    rows, started = [], time.strftime("%Y-%m-%d %H:%M")
    tasks = [t for t in tasks_of(arguments.data) if arguments.only in t.name]
    for task in tasks:
        for ranks in arguments.ranks:
            ways = [way for way in WAYS if ranks in way.ranks]
            ways = [way for way in ways if re.search(arguments.ways, way.name)]
            ways = [way for way in ways if any(word in task.name for word in way.tasks)]
            runs: dict[str, list[dict[str, Any]]] = {way.name: [] for way in ways}
            for seed in range(arguments.seeds):
                for way in ways:
                    settings = settings_for(task, way, ranks, seed)
                    runs[way.name].append(run(arguments.mpiexec, ranks, settings))
            for way in ways:
                about = {"started": started, "provenance": provenance(ranks)}
                rows.append(row_of(task, way, ranks, runs[way.name]) | about)
                print(text_of(rows[-1]), flush=True)
    targets = {task.name: task.target for task in tasks}
    return {"subject": "convergence", "targets": targets, "rows": rows}


def key_of(row: dict[str, Any]) -> tuple[str, int, int]:
    """Return the key that identifies a row and sorts the tables."""
    return row["task"], row["ranks"], [way.name for way in WAYS].index(row["way"])


def text_of(row: dict[str, Any]) -> str:
    """Return a row of the table in Markdown."""
    epochs, seconds = row["epochs_to_target"], row["seconds_to_target"]
    return (
        f"| {row['way']} | {row['ranks']} | {'never' if epochs is None else f'{epochs:.2f}'} "
        f"| {'-' if seconds is None else f'{seconds:.2f} s'} "
        f"| {100 * row['accuracy']:.2f} ± {50 * row['accuracy_spread']:.2f} "
        f"| {row['bytes_sent_per_rank'] / 1e6:.2f} MB | {row['samples_per_s']:,.0f} "
        f"| {row['waiting']:.0%} |"
    )


@dataclass(frozen=True)
class Verdict:
    """Whether one expectation holds in one case."""

    promise: str
    case: str
    holds: bool
    found: str


def verdicts(rows: list[dict[str, Any]]) -> list[Verdict]:
    """Compare every row with all-reduce on the same task and number of ranks."""
    table = {(row["task"], row["ranks"], row["way"]): row for row in rows}
    found = []
    for (task, ranks, way), row in table.items():
        slow = ", one slow rank" if way.endswith(", one slow rank") else ""
        base = table.get((task, ranks, f"all-reduce{slow}"))
        if base is None or base is row or ranks == 1:
            continue
        points = 100 * (row["accuracy"] - base["accuracy"])
        case = f"{task}, {ranks} ranks"
        if "Top-k" in way:
            found += _about_topk(way.removeprefix("all-reduce, "), row, base, points, case)
        elif way.endswith("in two bits"):
            spread = 100 * base["accuracy_spread"]
            promise = f"{way}: as accurate as all-reduce, within its spread over seeds"
            said = f"{points:+.2f} points, spread {spread:.2f}"
            found.append(Verdict(promise, case, points >= -spread, said))
        elif way in ("gossip, ring", "gossip, one-peer exponential"):
            promise = f"{way}: within 0.5 points of all-reduce"
            found.append(Verdict(promise, case, points >= -0.5, f"{points:+.2f} points"))
        elif way == "parameter server, one slow rank":
            promise = "parameter server, one slow rank: within 0.5 points of all-reduce"
            found.append(Verdict(promise, case, points >= -0.5, f"{points:+.2f} points"))
            if not row.get("started") or row["started"] != base.get("started"):
                continue  # speeds are comparable only within one run
            ratio = row["samples_per_s"] / base["samples_per_s"]
            promise = "parameter server, one slow rank: higher throughput than all-reduce"
            found.append(Verdict(promise, case, ratio > 1, f"{ratio:.2f} times"))
    return found


def _about_topk(
    name: str, row: dict[str, Any], base: dict[str, Any], points: float, case: str
) -> list[Verdict]:
    more, dense = row["epochs_to_target"], base["epochs_to_target"]
    said, holds = "target not reached", False
    if more is not None and dense is not None:
        said, holds = f"{100 * (more / dense - 1):+.1f} %", more <= 1.02 * dense
    return [
        Verdict(f"{name}: at most 2 % more epochs to the target", case, holds, said),
        Verdict(f"{name}: within 0.3 points of dense", case, points >= -0.3, f"{points:+.2f}"),
    ]


def main() -> None:
    """Measure, and print which expectations hold."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="folder of the data sets; default: digits")
    parser.add_argument("--mpiexec", default=os.environ.get("PAROPT_MPIEXEC", "mpiexec"))
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", default="", help="tasks whose name contains this")
    parser.add_argument("--ways", default="", help="strategies, a regular expression")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--add", action="store_true", help="keep the other rows of the file")
    arguments = parser.parse_args()
    result = measure(arguments)
    if arguments.add and arguments.json and arguments.json.exists():
        old = json.loads(arguments.json.read_text())
        rows = {key_of(row): row for row in old["rows"] + result["rows"]}
        result["rows"] = sorted(rows.values(), key=key_of)
        result["targets"] = old["targets"] | result["targets"]
    write(arguments.json, result, arguments.ranks, adds=arguments.add)
    print(json.dumps([asdict(verdict) for verdict in verdicts(result["rows"])], indent=1))


if __name__ == "__main__":
    main()
