"""The steps that Top-k with quantized values needs, over those of dense training.

    python benchmarks/slow_links/bench_top_k_bits.py --data FOLDER --json FILE [--tasks text ...]

FOLDER has MNIST's two files t10k-*-ubyte.gz, and text/tinyshakespeare.txt.gz. One process computes
the gradients of all ranks, and averages them by the reference of `Sparse`'s native step. Dense
runs of several lengths, each with a whole schedule, turn a loss into steps; those of the GPT are in
tuned_ddp.json. Dense and compressed runs have the same rate. The defaults of Top-k were chosen on
smaller perceptrons and other seeds. The next call skips the stored runs.
"""

import gzip
import math
import platform
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
import torch
from harness.results import Result, Runs, runs_parser
from slow_links.curves import tuned_settings
from slow_links.language_model import GPT, LENGTH, Text, batch, loss_of
from slow_links.message_bits import FRAME_BYTES, LENGTH_BYTES
from slow_links.methods import clipped_adamw, schedule
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from paropt_hpc.compress import TopK
from paropt_hpc.exchange.topk import sender as _bounded
from paropt_hpc.exchange.topk.density_control import TopKSettings
from paropt_hpc.kernels import message
from paropt_hpc.train.data.idx import read_idx

Samples = tuple[Tensor, Tensor]
STEPS, RAMP = 600, 50


class Task(NamedTuple):
    """A new model, with its optimizer and its data."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    draw: Callable[[], Samples]  # a global batch
    final_loss: Callable[[], float]
    factor: Callable[[int, int], float]  # on the rate, by step and steps


def with_sgd(model: nn.Module, lr: float, draw: Callable[[], Samples], held_out: Samples) -> Task:
    """Return a task with momentum 0.9, and a rate that rises and then follows a cosine to 0."""
    return Task(
        model,
        torch.optim.SGD(model.parameters(), lr, momentum=0.9),
        draw,
        lambda: cross_entropy(model(held_out[0]), held_out[1]).item(),
        lambda step, steps: min((step + 1) / RAMP, 0.5 + 0.5 * math.cos(math.pi * step / steps)),
    )


def text(folder: Path, draws: torch.Generator) -> Task:
    """Predict a character of Shakespeare from the last twelve; 71,000 parameters."""
    characters = gzip.decompress((folder / "text" / "tinyshakespeare.txt.gz").read_bytes())
    symbols, numbers = np.unique(np.frombuffer(characters, np.uint8), return_inverse=True)
    windows, training = torch.from_numpy(numbers).unfold(0, 13, 1), 10**6
    model = nn.Sequential(
        *(nn.Embedding(len(symbols), 16), nn.Flatten()),
        *(nn.Linear(192, 192), nn.LayerNorm(192), nn.GELU()),
        *(nn.Linear(192, 128), nn.GELU(), nn.Linear(128, len(symbols))),
    )

    def draw() -> Samples:
        rows = windows[torch.randint(training, (512,), generator=draws)]
        return rows[:, :12], rows[:, 12]

    return with_sgd(model, 0.5, draw, (windows[training::4, :12], windows[training::4, 12]))


def images(folder: Path, draws: torch.Generator) -> Task:
    """Classify halved, shifted images of MNIST by a CNN."""
    x, y = read_idx(folder / "t10k-images-idx3-ubyte.gz", folder / "t10k-labels-idx1-ubyte.gz")
    halved = nn.functional.avg_pool2d(torch.tensor(x).view(-1, 1, 28, 28) / 255, 2)
    shifts = nn.functional.pad(halved, (2, 2, 2, 2))[:, 0].unfold(1, 14, 1).unfold(2, 14, 1)
    labels, training = torch.tensor(y).long(), 8000
    model = nn.Sequential(
        *(nn.Unflatten(1, (1, 14)), nn.Conv2d(1, 16, 3), nn.ReLU()),
        *(nn.Conv2d(16, 32, 3, 2), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(800, 64), nn.ReLU(), nn.Linear(64, 10)),
    )

    def shifted(rows: Tensor, generator: torch.Generator) -> Samples:
        down, right = (torch.randint(5, rows.shape, generator=generator) for _ in range(2))
        return shifts[rows, down, right], labels[rows]

    def draw() -> Samples:
        return shifted(torch.randint(training, (128,), generator=draws), draws)

    rows = torch.arange(training, len(labels)).repeat(3)
    return with_sgd(model, 0.1, draw, shifted(rows, torch.Generator().manual_seed(99)))


def gpt(_: Path, draws: torch.Generator) -> Task:
    """Train the small GPT as bench_tuned_ddp.py does."""
    source, tuned = Text.read(None), tuned_settings()
    model = GPT(source.symbols, width=96, blocks=2)
    x, y = batch(source.report, torch.arange(0, len(source.report) - LENGTH, LENGTH))
    return Task(
        model,
        clipped_adamw(model, tuned["lr"])[0],
        lambda: batch(
            source.train, torch.randint(len(source.train) - LENGTH, (8,), generator=draws)
        ),
        lambda: loss_of(model, (x, y)).item(),
        partial(schedule, warmup=tuned["warmup"]),
    )


TASKS = {"text": text, "images": images, "gpt": gpt}


class Ranks:
    """The compressors of all ranks, and the bytes that each has sent."""

    def __init__(self, ranks: int, n: int, density: float, bits: int) -> None:
        self.top_k = [TopK(density, bits=bits if bits < 32 else None) for _ in range(ranks)]
        for one in self.top_k:
            one.start(n, np.dtype(np.float32))
        self.senders = [
            _bounded.Sender(TopKSettings.of(one), one.residual, rank, rank, ranks)
            for rank, one in enumerate(self.top_k)
            if one.bits
        ]
        self.sent = np.zeros(ranks)

    def mean(self, gradients: list[np.ndarray]) -> np.ndarray:
        """Return what every rank gets."""
        ranks, out = len(gradients), np.empty_like(gradients[0])
        if self.top_k[0].bits is None:
            to_all = list(map(TopK.compress, self.top_k, gradients))
            message.decode_sum(to_all, out, 1 / ranks)
        else:
            parts = list(map(_bounded.Sender.to_owners, self.senders, gradients))
            arrived = ([own[rank] for own in parts if rank in own] for rank in range(ranks))
            to_all = list(map(_bounded.Sender.to_all, self.senders, gradients, arrived))
            _bounded.write_mean(to_all, out, ranks)
            self.sent += [sum(LENGTH_BYTES + one.size for one in own.values()) for own in parts]
        self.sent += [(ranks - 1) * (FRAME_BYTES + one.size) for one in to_all]
        return out


def train(
    folder: Path, task: str, steps: int, seed: int, ranks: int, density: float, bits: int
) -> Result:
    """Return the held-out loss, and the bits per parameter and step of the busiest rank."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(seed)
    model, optimizer, draw, final_loss, factor = TASKS[task](
        folder, torch.Generator().manual_seed(seed)
    )
    params, lr = list(model.parameters()), optimizer.param_groups[0]["lr"]
    sizes = [one.numel() for one in params]
    states = Ranks(ranks, sum(sizes), density, bits)

    def gradient(x: Tensor, y: Tensor) -> np.ndarray:
        found = torch.autograd.grad(cross_entropy(model(x).flatten(0, -2), y.flatten()), params)
        return torch.cat([one.flatten() for one in found]).numpy()

    for step in range(steps):
        gradients = list(map(gradient, *(part.chunk(ranks) for part in draw())))
        mean = torch.from_numpy(states.mean(gradients) if ranks > 1 else gradients[0])
        for param, part in zip(params, mean.split(sizes), strict=True):
            param.grad = part.view_as(param)
        optimizer.param_groups[0]["lr"] = lr * factor(step, steps)
        optimizer.step()
    with torch.no_grad():
        sent = 8 * float(states.sent.max()) / sum(sizes) / steps
        return {"loss": final_loss(), "sent_bits": sent, "python": platform.python_version()}


def cases(task: str, seeds: list[int]) -> Iterator[Result]:
    """Yield the runs of a task; one rank stands for dense training."""
    dense, plain, new = (1, 1.0, 32), (4, 0.01, 32), (4, 0.04, 2)
    ways = [*((steps, dense) for steps in (STEPS, 500, 350)), (STEPS, new), (STEPS, plain)]
    if task == "gpt":
        ways, seeds = [(800, new)], [0, 1, 2]  # as in tuned_ddp.json
    for steps, (ranks, density, bits) in ways:
        case = {"task": task, "steps": steps, "ranks": ranks}
        yield from (case | {"density": density, "bits": bits, "seed": seed} for seed in seeds)


def main() -> None:
    """Train what is not stored yet, and forget the runs of other cases."""
    parser, tasks = runs_parser(__doc__), list(TASKS)
    parser.add_argument("--data", type=Path, required=True, help="the folder of MNIST and the text")
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks)
    parser.add_argument("--seeds", nargs="+", type=int, default=[6, 7, 8])
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    for task in options.tasks:
        for case in cases(task, options.seeds):
            runs.get(case, 1, partial(train, options.data, **case))
    seeds = [run["seed"] for run in runs.runs]
    known = [case.items() for task in tasks for case in cases(task, seeds)]
    runs.keep_only([run for run in runs.runs if any(case <= run.items() for case in known)])


if __name__ == "__main__":
    main()
