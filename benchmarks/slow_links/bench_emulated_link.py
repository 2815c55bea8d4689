"""Compare the times under PAROPT_LINK with those of TCP between two hosts at 100 Mbit/s.

    sudo python benchmarks/slow_links/bench_emulated_link.py --json FILE

The hosts are network namespaces with shaped links. Trainings run without a delay. Small collectives
run in a row, with 50 ms each way, which needs Debian's vde-switch and vde-wirefilter.
"""

import itertools
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from harness.launching import launch, run_ranks, slowest
from harness.results import Result, write
from harness.timing import Bench, arguments
from harness.trainings import read_epochs, training_command, training_config

RANKS, RATE, DELAY = 2, 1e8, 0.05
CALLS = 24  # small collectives in a row
METHODS = {
    "dense": [],
    "Top-k of 1 %": ["compress.method=topk", "compress.density=0.01"],
    "averaged every 8 steps": ["strategy.name=localsgd", "strategy.period=8"],
}


def small_collectives(repeats: int) -> dict[str, float]:
    """Return the shortest time of CALLS collectives of each kind."""
    tensors = [torch.zeros(64) for _ in range(CALLS)]
    gathered = [torch.zeros(64) for _ in range(RANKS)]

    def at_once() -> None:
        for work in [dist.all_reduce(tensor, async_op=True) for tensor in tensors]:
            work.wait()

    calls = {
        "all-reduce": lambda: [dist.all_reduce(tensor) for tensor in tensors],
        "asynchronous all-reduce": at_once,
        "all-gather": lambda: [dist.all_gather(gathered, tensor) for tensor in tensors],
        "broadcast": lambda: [dist.broadcast(tensor, 0) for tensor in tensors],
    }
    turns = Bench("emulated_link", repeats, dist.barrier, slowest).measure(calls)
    return {name: min(seconds) for name, seconds in turns.items()}


def training(settings: list[str], width: int, epochs: int, *, emulated: bool) -> float:
    """Return the shortest time of an epoch after the first, which opens the connections."""
    with tempfile.TemporaryDirectory() as folder:
        config, run = Path(folder, "train.toml"), Path(folder, "run")
        config.write_text(training_config(width, 1 + epochs, 32, 0.05))
        run_ranks(training_command(config, run, settings), RANKS, (RATE, 0), emulated=emulated)
        ends = [epoch["wall_s"] for epoch in read_epochs(run)]
    return min(end - start for start, end in itertools.pairwise(ends))


def main() -> None:
    """Measure over both kinds of link."""
    parser = arguments(__doc__)
    parser.set_defaults(repeats=2)
    parser.add_argument("--width", type=int, default=512, help="hidden layers of the training")
    options = parser.parse_args()
    result: Result = {"calls": CALLS}
    for kind, emulated in (("tcp", False), ("emulated", True)):
        small = launch(
            small_collectives, RANKS, (RATE, DELAY), emulated=emulated, repeats=options.repeats
        )
        trainings = {
            name: training(settings, options.width, options.repeats, emulated=emulated)
            for name, settings in METHODS.items()
        }
        result[kind] = {"collectives": small, "trainings": trainings}
    print(result)
    write(options.json, result, RANKS)


if __name__ == "__main__":
    main()
