"""The time to the same loss of ``method="gossip"`` beside ``"quantized"``, at a long latency.

    python benchmarks/slow_links/bench_gossip_method.py --json FILE [--parts times]

Four ranks train the small GPT with each `Averager`. All have the rate and the warm-up of
bench_tuned_ddp.py, and quantization runs at two lengths.
The steps are timed apart from that, as in bench_gossip.py, since four ranks share the cores.
"""

import sys
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.launching import launch
from harness.results import Result, Runs, runs_parser
from slow_links.bench_gossip import LINK, TURNS
from slow_links.bench_gossip_steps import CASES, model_and_optimizer
from slow_links.bench_uneven import everybody
from slow_links.curves import tuned_settings
from slow_links.flat_model import CLIP_NORM
from slow_links.loops import in_own_loop
from slow_links.methods import SIZES, loss_on

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.kernels.arrays import clip

RANKS = 4
SEEDS = 200, 201, 202
SHORT_RUN = 600
QUANTIZED = {"method": "quantized"}
OPTIONS = QUANTIZED, {"method": "gossip"}, {"method": "gossip", "overlap": True}
PARTS = "steps", "times"


def train(options: Result, seed: int, steps: int) -> Result:
    """Return the final held-out loss; collective."""
    from mpi4py import MPI

    torch.set_flush_denormal(True)
    gossips = options != QUANTIZED
    tuned = tuned_settings()
    case = CASES["gpt-ring-4"]._replace(
        lr=tuned["lr"], warmup=tuned["warmup"] * steps // SIZES["steps"]
    )
    model, optimizer = model_and_optimizer(case, seed, steps)
    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        average = Averager(comm, **options)
        for step in range(steps):
            gradient = model.gradient(step, comm.rank, comm.size)
            if gossips:
                average.gradients(gradient, at=model.params, out=gradient)
            else:
                average(gradient, out=gradient)
            clip(gradient, CLIP_NORM)
            optimizer.update(model.params, gradient)
            if gossips:
                average(model.params, out=model.params)
        if gossips:
            average.finish(model.params, out=model.params)
        reason = average.report().reason
    return {"loss": loss_on(model.module, model.text.report), "lr": case.lr, "reason": reason}


def time_steps() -> Result:
    """Return the seconds of a step with each of the options: the median of some turns."""
    with everybody() as comm:
        turns = [[in_own_loop(comm, **options) for options in OPTIONS] for _ in range(TURNS)]
    columns = zip(OPTIONS, *turns, strict=True)
    return {"rows": [{"options": options, "step_s": median(each)} for options, *each in columns]}


def main() -> None:
    """Measure what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--only-gossip", action="store_true", help="keep the quantized runs")
    given = parser.parse_args()
    runs = Runs(given.json, again=given.again)
    if "steps" in given.parts:
        trainings = [*product(OPTIONS, [SIZES["steps"]]), (QUANTIZED, SHORT_RUN)]
        trainings = [one for one in trainings if not (given.only_gossip and one[0] == QUANTIZED)]
        for seed, (options, steps) in product(SEEDS, trainings):
            case = {"options": options, "seed": seed, "steps": steps}
            runs.get({"part": "steps"} | case, RANKS, partial(launch, train, RANKS, **case))
    if "times" in given.parts:
        runs.get({"part": "times"}, RANKS, partial(launch, time_steps, RANKS, LINK, emulated=True))


if __name__ == "__main__":
    main()
