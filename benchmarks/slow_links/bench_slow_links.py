"""Loss against time and bytes on slow links: a small GPT trained by 4 ranks in several ways.

    sudo python benchmarks/slow_links/bench_slow_links.py --json FILE

The loss after a number of steps does not depend on the links. So each method is trained without
links, once per seed, and some of its steps are timed over each link, between hosts that share the
cores of this machine. The time to a loss is the number of steps times the time of a step, which
`--whole LINK` checks by a whole training over a link. One part of the text selects the learning
rate of each method, another part measures its loss. All runs take hours, so each is saved at once,
and the next call does not repeat it.
"""

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import mean
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
import plots
from harness.launching import mpiexec
from harness.network_namespaces import SlowNetwork, check_rights
from rich.console import Console
from rich.table import Table
from slow_links.methods import METHODS

RANKS = 4
MEMORY, SLOW = "no link", "100 Mbit/s"
LINKS = {MEMORY: None, "1 Gbit/s": 1e9, SLOW: 1e8}
HEADS = ("method", "steps", "fewer bytes", "seeds", "loss", f"to the goal, {SLOW}", "fast network")
TIMED = 60  # steps, in which every method synchronises more than once
EVERY = 120  # steps between measurements of the loss; 0 for runs that only time steps
BASELINE, GOAL = "DDP, AdamW", 1.01  # times are those to GOAL x the loss of BASELINE


class Runs:
    """All runs so far of a model, saved to a file after each."""

    def __init__(self, path: Path, model: dict[str, int]) -> None:
        self.path, self.model = path, model
        self.runs: list[dict[str, Any]] = []
        if path.exists():
            saved = json.loads(path.read_text(encoding="utf-8"))
            if saved["model"] != model:
                raise SystemExit(f"{path} has results of {saved['model']}; name another file")
            self.runs = saved["runs"]

    def find(self, **asked: object) -> list[dict[str, Any]]:
        """Return the runs with these options."""
        return [run for run in self.runs if asked.items() <= run.items()]

    def train(
        self, method: str, lr: float, seed: int, steps: int, data: Path | None, link: str = MEMORY
    ) -> None:
        """Train, unless the file has this run."""
        options = {"lr": lr, "seed": seed, "steps": steps, "every": EVERY}
        named = {"method": method, "link": link, "text": data.name if data else "library"}
        self._run(named | options, options | ({"data": data} if data else {}))

    def time(self, method: str) -> None:
        """Time steps over each link, unless the file has these runs."""
        options = {"lr": 1e-3, "seed": 0, "steps": TIMED, "every": 0}
        for link in LINKS:
            self._run({"method": method, "link": link, "every": 0}, options)

    def save(self) -> dict[str, Any]:
        """Write all runs and their summary, and return both."""
        result = {
            "subject": "slow_links",
            "machine": machine(),
            "model": self.model,
            "rows": summary(self),
            "runs": self.runs,
        }
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
        return result

    def _run(self, named: dict[str, Any], options: dict[str, object]) -> None:
        if not self.find(**named):
            print(", ".join(f"{name} {value}" for name, value in named.items()), flush=True)
            result = run(named["method"], LINKS[named["link"]], options | self.model)
            self.runs.append(named | result)
            self.save()


def run(method: str, rate: float | None, options: dict[str, object]) -> dict[str, Any]:
    """Run the ranks, on separate hosts if there is a rate, and return their result."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "result.json"
        worker = Path(__file__).with_name("slow_links_worker.py")
        command = [sys.executable, str(worker), method, str(out)]
        command += [f"--{name}={value}" for name, value in options.items()]
        folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
        variables = {"PYTHONPATH": os.pathsep.join(filter(None, folders)), "OMP_NUM_THREADS": "1"}
        gloo = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
        if rate is None:
            # The ranks share the cores of this machine: one that waits must not keep a core busy.
            gloo |= {"MPIR_CVAR_POLLS_BEFORE_YIELD": "1", "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}
            everything = os.environ | variables | gloo
            subprocess.run([mpiexec(), "-n", str(RANKS), *command], env=everything, check=True)
        else:
            with SlowNetwork(RANKS, rate) as network:
                gloo |= {"MASTER_ADDR": network.addresses[0], "GLOO_SOCKET_IFNAME": "eth0"}
                network.mpiexec(mpiexec(), 1, command, variables | gloo)
        return json.loads(out.read_text(encoding="utf-8"))


def best_lr(runs: Runs, method: str, text: str) -> float | None:
    """Return the learning rate with the smallest mean loss on the part of the text for choices.

    Only the rates with the most seeds count, since some rates are good with some seeds only.
    """
    losses: dict[float, list[float]] = {}
    tried = runs.find(method=method, text=text, link=MEMORY, every=EVERY)
    for run in tried:
        if run["steps"] == min(other["steps"] for other in tried):
            losses.setdefault(run["lr"], []).append(run["choose"])
    return min(losses, key=lambda lr: (-len(losses[lr]), mean(losses[lr])), default=None)


def summary(runs: Runs) -> list[dict[str, Any]]:
    """Return a row for every text, length and method that has been trained."""
    trained = runs.find(link=MEMORY, every=EVERY)
    texts = sorted({run["text"] for run in trained}, key=lambda text: text != "library")
    lengths = sorted({run["steps"] for run in trained})
    rows = [row(runs, *about) for about in itertools.product(texts, lengths, METHODS)]
    return compare([found for found in rows if found is not None])


def row(runs: Runs, text: str, steps: int, method: str) -> dict[str, Any] | None:
    """Return the mean over the seeds of a method, and the time of its steps over each link."""
    lr = best_lr(runs, method, text)
    trained = runs.find(method=method, text=text, steps=steps, lr=lr, every=EVERY)
    seeds = [run for run in trained if run["link"] == MEMORY]
    timed = {run["link"]: run for run in runs.find(method=method, every=0)}
    if not seeds:
        return None
    curves = np.array([run["curve"] for run in seeds])
    return {
        "method": method,
        "text": text,
        "lr": lr,
        "steps": steps,
        "losses": curves[:, -1, 1].tolist(),
        "curve": curves.mean(axis=0).tolist(),
        "step_bytes": timed[SLOW]["step_bytes"] if SLOW in timed else None,
        "step_s": {link: run["step_s"] for link, run in timed.items()},
        "whole_s": {run["link"]: run["seconds"] for run in trained if run not in seeds},
    }


def steps_to(curve: list[list[float]], goal: float) -> float | None:
    """Return the steps after which a curve reaches a loss, interpolated; None if never."""
    steps, losses = np.array(curve).T
    lowest = np.minimum.accumulate(losses)
    return float(np.interp(-goal, -lowest, steps)) if lowest[-1] <= goal else None


def compare(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows with a baseline: loss and bytes relative to it, and the time to the goal."""
    baselines = {(r["text"], r["steps"]): r for r in rows if r["method"] == BASELINE}
    compared = [row for row in rows if (row["text"], row["steps"]) in baselines]
    for found in compared:
        equal = baselines[found["text"], found["steps"]]
        shortest = next(row for (text, _), row in baselines.items() if text == found["text"])
        found["over_dense"] = mean(found["losses"]) / mean(equal["losses"]) - 1
        if found["step_bytes"] and equal["step_bytes"]:
            found["fewer_bytes"] = equal["step_bytes"] / found["step_bytes"]
        steps = steps_to(found["curve"], GOAL * mean(shortest["losses"]))
        found["to_goal_s"] = {
            link: None if steps is None else steps * seconds
            for link, seconds in found["step_s"].items()
        }
    return compared


def cells(row: dict[str, Any]) -> tuple[str, ...]:
    """Return the texts of a row under HEADS."""
    text = "" if row["text"] == "library" else f", {Path(row['text']).name.partition('.')[0]}"
    fewer = f"{row['fewer_bytes']:,.0f}" if "fewer_bytes" in row else ""
    loss = f"{mean(row['losses']):.3f} ({row['over_dense']:+.1%})"
    goal = (row["to_goal_s"].get(link, 0) for link in (SLOW, MEMORY))
    times = ("never" if s is None else f"{s:.0f} s" if s else "" for s in goal)
    return (row["method"] + text, f"{row['steps']:,}", fewer, str(len(row["losses"])), loss, *times)


def print_table(rows: list[dict[str, Any]]) -> None:
    """Print the table."""
    table = Table(*HEADS)
    for found in rows:
        table.add_row(*cells(found))
    Console().print(table, f"The goal: the loss of {BASELINE} + {GOAL - 1:.0%}.")
    for found in rows:
        for link, seconds in found["whole_s"].items():
            expected = found["steps"] * found["step_s"][link]
            print(
                f"{found['method']} over {link}: {found['steps']} steps took {seconds:.0f} s, "
                f"{expected:.0f} s were expected from the time of a step"
            )


def main() -> None:
    """Train, time steps, print and draw the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, default=Path("slow_links.json"))
    parser.add_argument("--data", type=Path, help="text to train on, plain or .gz")
    parser.add_argument("--steps", type=int, nargs="+", default=[960], help="of each training")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--width", type=int, default=128, help="of the model")
    parser.add_argument("--blocks", type=int, default=4, help="of the model")
    parser.add_argument("--rates", type=float, nargs="+", help="default: those of each method")
    parser.add_argument("--untimed", action="store_true", help="do not time steps")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--whole", nargs="*", choices=list(LINKS)[1:], default=[], metavar="LINK")
    options = parser.parse_args()
    check_rights()
    runs = Runs(options.json, {"width": options.width, "blocks": options.blocks})
    text = options.data.name if options.data else "library"
    for method in options.methods:
        rates = options.rates or METHODS[method].rates
        for lr, seed in itertools.product(rates, range(options.seeds)):
            runs.train(method, lr, seed, min(options.steps), options.data)
        lr = best_lr(runs, method, text)
        for steps, seed in itertools.product(options.steps, range(options.seeds)):
            runs.train(method, lr, seed, steps, options.data)
        for link in options.whole:
            runs.train(method, lr, 0, min(options.steps), options.data, link)
        if not options.untimed:
            runs.time(method)
    result = runs.save()
    print_table(result["rows"])
    if not options.untimed:
        plots.slow_links(result, options.json.with_suffix(".svg"))


if __name__ == "__main__":
    main()
