"""Loss and bytes of PeriodicSync, Top-k, gossip and a parameter server, on 4 and 16 ranks.

    python benchmarks/slow_links/bench_methods.py --json FILE [--ranks 4] [--methods gossip]

All train a small GPT with AdamW, for as many steps and with the same global batch, on real ranks.
bench_few_bits_steps.py has the losses of DDP and of few bits. The learning rate is halved or
doubled until both neighbours are worse: for gossip on each number of ranks and a seed of its own,
for the others on 4 ranks and the first seed. The parameter server is one more rank; an update takes
as many gradients as there are workers, and none is dropped. Only its result depends on timing. The
next call skips the runs that are stored.
"""

import itertools
import platform
import sys
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.launching import launch, slowest
from harness.results import Result, Runs, runs_parser
from slow_links import engine
from slow_links.curves import search_rate
from slow_links.engine import GRAPHS, SERVER
from slow_links.language_model import GPT, Text
from slow_links.methods import METHODS, SIZES, Training, loss_on

from paropt_hpc.comm import Communicator

# The first rates to try.
RATES = {"PeriodicSync": 6e-3, "Top-k": 1.5e-3, SERVER: 3e-3} | dict.fromkeys(GRAPHS, 6e-3)
TUNING_SEED = 3
LINK = 1e8, 0.0  # emulated for Top-k, which chooses its scheme by the link


def results_of(model: GPT, text: Text, step_bytes: float) -> Result:
    """Return the final losses, and the bytes in a step of the rank that sends most; collective."""
    losses = {"choose": loss_on(model, text.choose), "loss": loss_on(model, text.report)}
    return losses | {"step_bytes": slowest(step_bytes)}


def train_in_torch(method: str, lr: float, seed: int, steps: int, **sizes: int) -> Result:
    """Train with a method for PyTorch's own loop."""
    training = Training(METHODS[method], lr, seed, steps, Text.read(None), **sizes)
    counter = training.sync or training.forward.compression._connection.comm.traffic
    before = counter.bytes_sent  # the start sends the whole model
    training.run(steps)
    sent = counter.bytes_sent - before
    if training.sync is not None:
        training.sync.synchronize()
    return results_of(training.model, training.text, sent / steps)


def train_in_engine(steps: int, **case: Any) -> Result:
    """Train with a strategy of ``paropt train``."""
    from mpi4py import MPI

    comm, text = Communicator(MPI.COMM_WORLD), Text.read(None)
    model, _ = engine.train(comm, text, lambda: 0, steps=steps, **case)
    return results_of(model, text, comm.traffic.bytes_sent / steps)


def train(method: str, seeds: list[int], lr: float | None, **sizes: int) -> list[Result]:
    """Train with each seed, as one of the ranks; without a rate, search for it first."""

    def once(seed: int, lr: float) -> Result:
        own = train_in_torch if method in METHODS else train_in_engine
        case = {"method": method, "lr": lr, "seed": seed}
        return case | own(**case, **sizes) | {"python": platform.python_version()}  # of the text

    tried = [] if lr else search_rate(partial(once, TUNING_SEED), RATES[method])
    return tried + [once(seed, lr or tried[0]["lr"]) for seed in seeds]


def trained(runs: Runs, case: Result, seeds: list[int], lr: float | None) -> Result:
    """Return the run of the first seed. The missing ones share a job, which is slow to start."""
    wanted = [case | {"seed": seed} | ({"lr": lr} if lr else {}) for seed in seeds]
    if missing := [one["seed"] for one in wanted if not runs.find(one)]:
        method, ranks, sizes = case["method"], case["ranks"], {key: case[key] for key in SIZES}
        job = train, ranks + (method == SERVER), LINK if method == "Top-k" else None
        for run in launch(*job, emulated=True, method=method, seeds=missing, lr=lr, **sizes):
            runs.get(case | {"lr": run["lr"], "seed": run["seed"]}, ranks, partial(dict, run))
    return runs.find(wanted[0])


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--methods", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--ranks", nargs="+", type=int, choices=(2, 4, 8, 16, 32), default=[4, 16])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=SIZES["steps"])
    options = parser.parse_args()
    runs, sizes = Runs(options.json, again=options.again), SIZES | {"steps": options.steps}
    for ranks, method in itertools.product(options.ranks, options.methods):
        case, lr = sizes | {"method": method, "ranks": ranks}, None
        if method not in GRAPHS:
            lr = search_rate(partial(trained, runs, case | {"ranks": 4}, [0]), RATES[method])[0][
                "lr"
            ]
        if (GRAPHS.get(method), ranks) != ("torus", 4):  # which is a ring
            trained(runs, case, list(range(options.seeds)), lr)


if __name__ == "__main__":
    main()
