"""Loss and bytes of a small GPT that 4 ranks train in many ways.

    sudo python benchmarks/slow_links/bench_slow_links.py --json FILE

The loss after a number of steps does not depend on the links. So each method is trained without
links, once per seed, and the bytes of some steps are counted between hosts. Nothing is timed: the
ranks may share cores. One part of the text selects the learning rate of each method, another part
measures its loss. All runs take hours, so each is saved at once, and the next call skips it.
"""

import argparse
import itertools
import sys
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch.distributed as dist
from harness.launching import bytes_sent, launch
from harness.network_namespaces import check_rights
from harness.results import Result, Runs, runs_parser
from slow_links.curves import best_rate
from slow_links.language_model import Text
from slow_links.methods import BEFORE, METHODS, Training, learn

RANKS, LINK = 4, (1e8, 0.0)
COUNTED = 60  # steps, in which every method synchronises more than once
EVERY = 120  # steps between measurements of the loss


def train(method: str, lr: float, seed: int, steps: int, data: str | None, **model: int) -> Result:
    """Return the losses of a training."""
    text = Text.read(Path(data) if data else None)
    return learn(Training(METHODS[method], lr, seed, steps, text, **model), steps, EVERY)


def count(method: str, **model: int) -> Result:
    """Return the bytes that a host sends in a step."""
    training = Training(METHODS[method], 1e-3, 0, COUNTED, Text.read(None), **model)
    training.run(BEFORE)
    dist.barrier()
    before = bytes_sent()
    training.run(COUNTED)
    dist.barrier()
    return {"step_bytes": (bytes_sent() - before) / COUNTED}


def measure(runs: Runs, method: str, options: argparse.Namespace) -> None:
    """Choose the rate of a method on the shortest runs, train the others, and count its bytes."""
    about = {"method": method, "width": options.width, "blocks": options.blocks}
    text = Path(options.data).name if options.data else "library"

    def trained(lr: float, seed: int, steps: int) -> Result:
        case = about | {"lr": lr, "seed": seed, "steps": steps}
        call = partial(launch, train, RANKS, data=options.data, **case)
        return runs.get(case | {"text": text}, RANKS, call)

    tried = itertools.product(options.rates or METHODS[method].rates, range(options.seeds))
    best = best_rate(trained(lr, seed, min(options.steps)) for lr, seed in tried)
    for steps, seed in itertools.product(options.steps, range(options.seeds)):
        trained(best, seed, steps)
    if not options.loss_only:
        runs.get(
            about | {"link": "100 Mbit/s"}, RANKS, partial(launch, count, RANKS, LINK, **about)
        )


def main() -> None:
    """Measure what the file does not have yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--data", help="text to train on, plain or .gz")
    parser.add_argument("--steps", type=int, nargs="+", default=[960], help="of each training")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--width", type=int, default=128, help="of the model")
    parser.add_argument("--blocks", type=int, default=4, help="of the model")
    parser.add_argument("--rates", type=float, nargs="+", help="default: those of each method")
    parser.add_argument("--loss-only", action="store_true", help="count no bytes; needs no root")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    options = parser.parse_args()
    if not options.loss_only:
        check_rights()
    runs = Runs(options.json, again=options.again)
    for method in options.methods:
        measure(runs, method, options)


if __name__ == "__main__":
    main()
