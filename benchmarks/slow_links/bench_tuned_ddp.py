"""DDP's losses at its best learning rate and warm-up: the baseline of the server and of gossip.

    python benchmarks/slow_links/bench_tuned_ddp.py --json FILE

One process trains the GPT of bench_methods.py on whole batches. On a seed of its own, it moves to
the best neighbor in a grid of rates and warm-ups until none is better. Then it trains three other
seeds at several lengths, with the same share of the steps as warm-up.
"""

import platform
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
import torch
from harness.results import Result, Runs, runs_parser
from slow_links.flat_model import CLIP_NORM, FlatModel, adamw
from slow_links.language_model import Text
from slow_links.methods import SIZES

RATES, WARMUPS = (0.003, 0.004, 0.006, 0.008, 0.012, 0.016, 0.024), (60, 120, 240, 400, 560, 720)
TUNING_SEED, SEEDS, LENGTHS = 3, (0, 1, 2), (800, 600, 400)


def train(lr: float, warmup: int, seed: int, steps: int) -> Result:
    """Return the final losses."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    model = FlatModel(Text.read(None), seed, **SIZES | {"steps": steps})
    optimizer = adamw(lr, steps, warmup)
    for step in range(steps):
        gradient = model.gradient(step)
        gradient *= min(1, CLIP_NORM / np.linalg.norm(gradient))
        optimizer.update(model.params, gradient)
    return model.losses() | {"python": platform.python_version()}  # of the text


def tune(loss: Callable[[float, int], float]) -> tuple[float, int]:
    """Return a rate and a warm-up whose neighbors in the grid are all worse."""
    grid = {(i, j): (lr, one) for i, lr in enumerate(RATES) for j, one in enumerate(WARMUPS)}
    here, best = None, (3, 2)
    while best != here:
        here = i, j = best
        near = [at for at in (here, (i + 1, j), (i, j + 1), (i - 1, j), (i, j - 1)) if at in grid]
        best = min(near, key=lambda at: loss(*grid[at]))
    return grid[best]


def main() -> None:
    """Train what is not stored yet."""
    options = runs_parser(__doc__).parse_args()
    runs, longest = Runs(options.json, again=options.again), SIZES["steps"]

    def run(lr: float, warmup: int, seed: int = TUNING_SEED, steps: int = longest) -> Result:
        case = {"lr": lr, "warmup": warmup * steps // longest, "seed": seed, "steps": steps}
        return runs.get(case | {"ranks": 1}, 1, partial(train, **case))

    best = tune(lambda *settings: run(*settings)["choose"])
    for steps in LENGTHS:
        for seed in SEEDS:
            run(*best, seed, steps)


if __name__ == "__main__":
    main()
