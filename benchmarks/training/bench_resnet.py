"""Whole training steps of a ResNet-18 in channels_last on two hosts; needs root and transformers.

    sudo python benchmarks/training/bench_resnet.py --json FILE

Each host has one rank with one thread, and fits a fixed batch of 16 random images of 64 x 64
pixels. The methods take turns, and Top-k is past its warm-up. One bit is still in its own.
"""

import sys
from collections.abc import Callable
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

from collectives.bench_layouts import METHODS, world
from harness.launching import launch, seconds
from harness.results import Result, options_parser, write

from paropt_hpc import Averager

OPTIONS = METHODS | {"1 bit": {"bits": 1}}
UNTIMED, TIMED = 3, 9


def training(method: str, losses: list[float]) -> Callable[[], None]:
    """Return a step, which notes its loss."""
    import torch
    from transformers import ResNetConfig, ResNetForImageClassification

    torch.manual_seed(0)
    widths = [64, 128, 256, 512]
    config = ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=widths, num_labels=10)
    model = ResNetForImageClassification(config).to(memory_format=torch.channels_last)
    forward = torch.nn.parallel.DistributedDataParallel(model) if method == "DDP" else model
    optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9)
    average = Averager(world(), **OPTIONS[method]) if method in OPTIONS else None
    torch.manual_seed(1 + world().rank)
    images, labels = torch.randn(16, 64, 64, 3).permute(0, 3, 1, 2), torch.randint(10, (16,))

    def step() -> None:
        optimizer.zero_grad()
        (loss := forward(images, labels=labels).loss).backward()
        if average:
            average.gradients(model)
        optimizer.step()
        if average and method == "gossip":
            average(model, out=model)
        losses.append(loss.item())

    return step


def time_steps() -> list[Result]:
    """Return the median seconds of each method, and its first and last loss."""
    losses: dict[str, list[float]] = {name: [] for name in ("no exchange", "DDP", *OPTIONS)}
    steps = [training(*pair) for pair in losses.items()]
    turns = [list(map(seconds, steps)) for _ in range(UNTIMED + TIMED)][UNTIMED:]
    return [
        {"method": name, "step_s": median(times), "losses": [own[0], own[-1]]}
        for (name, own), *times in zip(losses.items(), *turns, strict=True)
    ]


def main() -> None:
    """Time both links."""
    options, rows = options_parser(__doc__).parse_args(), []
    for gbits in 1, 10:
        for row in launch(time_steps, 2, (gbits * 1e9, 0.0)):
            rows.append(row | {"gbits": gbits})
            text = "{gbits} Gbit/s, {method}: {0:.0f} ms; the loss goes from {1:.2f} to {2:.2f}"
            print(text.format(1e3 * row["step_s"], *row["losses"], **rows[-1]))
    write(options.json, {"rows": rows}, 2)


if __name__ == "__main__":
    main()
