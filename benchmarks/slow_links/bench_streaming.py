"""Loss and bytes of streaming, the default of PeriodicSync, for the GPT of bench_slow_links.py.

    python benchmarks/slow_links/bench_streaming.py --json FILE

Text, seeds, learning rates and the batch of all ranks together are those of that benchmark, whose
results have the losses of DDP and of Top-k over the whole model. On 4 ranks the densities give as
many bytes as the latter sends, and the outer rate is the default. Each run is saved at once, and
the next call does not repeat it.
"""

import sys
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.launching import launch
from harness.results import Runs, runs_parser
from slow_links.language_model import Text
from slow_links.methods import METHODS, Training, learn, rarely

STEPS = 960
RATES = {"AdamW": 6e-3, "Muon": 1.8e-2}
#: Ranks, optimizer, arguments of PeriodicSync, and seeds.
CASES = [
    (4, "AdamW", {"density": 0.058, "outer_lr": 1.4}, 3),
    (16, "AdamW", {}, 1),
    (16, "AdamW", {"outer_lr": 1}, 1),
    (4, "Muon", {"density": 0.07, "values": "sign", "outer_lr": 1.4}, 3),
]


def train(optimizer: str, settings: dict[str, Any], seed: int) -> dict[str, float]:
    """Return the final losses, and the bytes in a step of the rank that sends most."""
    method = METHODS[f"PeriodicSync, {optimizer}"]._replace(join=rarely(**settings))
    training = Training(method, RATES[optimizer], seed, STEPS, Text.read(None))
    sync = training.sync
    before = learn(training, STEPS, STEPS)["curve"][-1][1]
    sent = torch.tensor(sync.bytes_sent)
    dist.all_reduce(sent, dist.ReduceOp.MAX)
    sync.synchronize()
    return {
        "loss": training.loss(training.text.report),
        "before_synchronize": before,
        "step_bytes": sent.item() / STEPS,
    }


def main() -> None:
    """Train what the file does not have yet."""
    options = runs_parser(__doc__).parse_args()
    runs = Runs(options.json, again=options.again)
    cases = [
        {"ranks": ranks, "optimizer": optimizer, "settings": settings, "seed": seed}
        for ranks, optimizer, settings, seeds in CASES
        for seed in range(seeds)
    ]
    runs.keep_only(
        [runs.get(case, case["ranks"], partial(launch, train, **case)) for case in cases]
    )


if __name__ == "__main__":
    main()
