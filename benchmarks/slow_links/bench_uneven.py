"""The speculating parameter server beside all-reduce, on ranks of unequal speed.

    python benchmarks/slow_links/bench_uneven.py --json FILE

Ranks sleep until a gradient has taken the time that the case gives it, and PAROPT_LINK emulates
their network. The server trains the GPT of bench_tuned_ddp.py with its settings. A short run
of all-reduce would see too few stalls. So its time there is that of the slowest gradient in each
step of the whole training, plus the overhead of a step, which is measured on equal ranks.
DDP is trained here too, because the text differs between installations of Python.
"""

import itertools
import sys
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch, slowest
from harness.results import Result, Runs, runs_parser
from slow_links import bench_tuned_ddp, engine
from slow_links.curves import tuned_settings
from slow_links.engine import SERVERS, SPECULATING
from slow_links.language_model import GPT, Text
from slow_links.methods import SIZES, WARMUP, loss_on

from paropt_hpc.comm import Communicator
from paropt_hpc.train.optimizers import SGD

GRADIENT_S, BANDWIDTH, TIMED = 0.06, 1e10, 48  # two cores can compute four gradients in that time


class Case(NamedTuple):
    """How the ranks differ."""

    first: float = 1.0  # the time of rank 0, as a multiple
    stalls: float = 0.0  # the chance that a gradient takes five times as long
    latency: float = 1e-4

    def pace(self, rank: int, seed: int) -> engine.Pace:
        """Return the times of one rank."""
        draws, own = np.random.default_rng([seed, rank]), self.first if rank == 0 else 1
        return lambda: GRADIENT_S * own * (5 if draws.random() < self.stalls else 1)

    def slowest_s(self, workers: int, seed: int, steps: int) -> float:
        """Return the mean seconds of a step's slowest gradient."""
        paces = [self.pace(rank, seed) for rank in range(workers)]
        return sum(max(pace() for pace in paces) for _ in range(steps)) / steps


CASES = {
    "equal": Case(),
    "slow": Case(first=4),
    "stalls": Case(stalls=0.1),
}


def everybody() -> Communicator:
    """Return a communicator of all ranks."""
    from mpi4py import MPI

    return Communicator(MPI.COMM_WORLD)


def time_steps(jobs: list[Result]) -> list[Result]:
    """Return the mean seconds of a step for each method and case."""
    model = GPT(Text.read(None).symbols, SIZES["width"], SIZES["blocks"])
    comm, zeros = everybody(), np.zeros(sum(one.numel() for one in model.parameters()), np.float32)

    def timed(method: str, case: str, **_: Any) -> Result:
        strategy = engine.strategy_of(method, comm, SGD(0.1), SIZES["steps"])
        steps = TIMED * (3 if CASES[case].stalls else 1)  # these vary
        pace = CASES[case].pace(comm.rank, 0)
        seconds = engine.run(strategy, zeros.copy(), steps, lambda *_: zeros, pace)
        return {"step_s": slowest(seconds) / steps}

    return [timed(**job) for job in jobs]


def train(jobs: list[Result]) -> list[Result]:
    """Return the final loss and the mean seconds of a step for each training."""
    comm, text = everybody(), Text.read(None)

    def trained(method: str, case: str, lr: float, seed: int, **job: Any) -> Result:
        pace, steps = CASES[case].pace(comm.rank, seed), job.get("steps", SIZES["steps"])
        options = SIZES | {"steps": steps, "warmup": job.get("warmup", WARMUP)}
        model, seconds = engine.train(comm, text, pace, method, lr, seed, **options)
        return {"loss": loss_on(model, text.report), "step_s": slowest(seconds) / steps}

    return [trained(**job) for job in jobs]


def measure(runs: Runs, function: Any, jobs: list[Result]) -> None:
    """Run what is missing. Those with equal ranks and links share a job, which is slow to start."""

    def needs(job: Result) -> tuple[int, float]:
        return job["workers"] + (job["method"] in SERVERS), CASES[job["case"]].latency

    missing = sorted((job for job in jobs if not runs.find(job)), key=needs)
    for (ranks, latency), group in itertools.groupby(missing, needs):
        alike = list(group)
        results = launch(function, ranks, (BANDWIDTH, latency), emulated=True, jobs=alike)
        for job, result in zip(alike, results, strict=True):
            runs.get(job, ranks, partial(dict, result))


def speculation(runs: Runs, cases: list[str], seeds: int, steps: int) -> None:
    """Time all-reduce on equal ranks, and train with the speculating server."""
    baseline = {"part": "speculation", "workers": 4, "method": "all-reduce", "case": "equal"}
    measure(runs, time_steps, [baseline])
    overhead_s = runs.find(baseline)["step_s"] - GRADIENT_S
    job = baseline | {"method": SPECULATING, "steps": steps} | tuned_settings()
    jobs = [job | {"case": case, "seed": seed} for case in cases for seed in range(seeds)]
    measure(runs, train, jobs)
    for run in map(runs.find, jobs):
        run["allreduce_s"] = overhead_s + CASES[run["case"]].slowest_s(4, run["seed"], steps)
    runs.keep_only(runs.runs)


def train_ddp(runs: Runs, seeds: int, longest: int) -> None:
    """Train the runs of DDP among whose losses those of the speculating server are placed."""
    tuned, names = tuned_settings(), {"part": "speculation", "method": "DDP", "ranks": 1}
    for length, seed in itertools.product(bench_tuned_ddp.LENGTHS, range(seeds)):
        steps, warmup = (one * length // SIZES["steps"] for one in (longest, tuned["warmup"]))
        case = {"lr": tuned["lr"], "warmup": warmup, "seed": seed, "steps": steps}
        runs.get(names | case, 1, partial(bench_tuned_ddp.train, **case))


def main() -> None:
    """Measure what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=SIZES["steps"], help="fewer for a trial")
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    speculation(runs, options.cases, options.seeds, options.steps)
    train_ddp(runs, options.seeds, options.steps)


if __name__ == "__main__":
    main()
