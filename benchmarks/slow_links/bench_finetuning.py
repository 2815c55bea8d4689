"""Time and loss of fine-tuning over a slow link: PeriodicSync, DDP, and one rank alone.

    pip install transformers
    sudo python benchmarks/slow_links/bench_finetuning.py --json FILE

distilgpt2 from Hugging Face, with 82 million parameters in float32, learns the sources of Python's
standard library; a rank reads one window in a step. The learning rate of each method is halved or
doubled until both neighbours are worse, on another part of the text than the reported one.
PeriodicSync trains between two hosts. DDP would take hours there, so it trains without a link, and
three steps are timed over it. The default is sized for two hours on two cores. Each run is saved at
once, and the next call skips it.
"""

import math
import os
import sys
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.launching import launch
from harness.results import Runs, runs_parser
from slow_links.curves import search_rate
from slow_links.language_model import LENGTH, batch, library
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer

from paropt_hpc.torch import PeriodicSync

NAME = "distilbert/distilgpt2"
LINK = 1e8, 0.0
WINDOWS = 16  # of each of the two parts of the text that measure the loss
#: Ranks, link and first learning rate.
METHODS = {
    "PeriodicSync": (2, LINK, 4e-4),
    "DDP": (2, None, 4e-4),
    "one rank alone": (1, None, 2e-4),
}


def read(name: str) -> tuple[Tensor, Tensor, Tensor]:
    """Return the tokens for training, for the choice of a rate, and for reported losses."""
    text = library().decode(errors="replace")
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor(tokenizer(text, verbose=False)["input_ids"])
    return tokens.tensor_split([len(tokens) * percent // 100 for percent in (90, 95)])


def loss_of(model: nn.Module, windows: tuple[Tensor, Tensor]) -> Tensor:
    """Return the mean cross-entropy per token, in nats."""
    scores = model(input_ids=windows[0], use_cache=False).logits
    return cross_entropy(scores.flatten(0, 1), windows[1].flatten())


@torch.no_grad()
def measured(model: nn.Module, text: Tensor) -> float:
    """Return the loss on windows from all over a text; each rank reads some of them."""
    starts = (torch.arange(WINDOWS) * (len(text) // WINDOWS))[
        dist.get_rank() :: dist.get_world_size()
    ]
    total = sum(loss_of(model, batch(text, start)) for start in starts.split(1))
    dist.all_reduce(total)
    return total.item() / WINDOWS


def schedule(step: int, steps: int) -> float:
    """Return the factor of the learning rate: a linear warm-up, then a cosine down to a tenth."""
    return min(1, 8 * (step + 1) / steps) * (0.55 + 0.45 * math.cos(math.pi * step / steps))


def train(lr: float, method: str, name: str, steps: int) -> dict[str, Any]:
    """Fine-tune the model; return its losses, and the seconds with the last synchronisation."""
    text, choose, report = read(name)
    forward = model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), lr, fused=True)
    rates = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: schedule(step, steps))
    sync = PeriodicSync(model, optimizer) if method == "PeriodicSync" else None
    if method == "DDP":
        forward = DistributedDataParallel(model, init_sync=False, gradient_as_bucket_view=True)
    torch.manual_seed(dist.get_rank())
    dist.barrier()
    clock = [time.perf_counter()]
    for start in torch.randint(len(text) - LENGTH, (steps, 1)):
        loss_of(forward, batch(text, start)).backward()
        optimizer.step()
        optimizer.zero_grad()
        rates.step()
        if sync:
            sync.step()
        clock.append(time.perf_counter())
    if sync:
        sync.synchronize()
    return {
        "seconds": time.perf_counter() - clock[0],
        "fastest_step_s": min(end - start for start, end in pairwise(clock)),
        "choose": measured(model, choose),
        "loss": measured(model, report),
    }


def main() -> None:
    """Train with each method, and write the results."""
    parser = runs_parser(__doc__)
    parser.add_argument("--steps", type=int, default=480)
    parser.add_argument("--model", default=NAME, help="name at Hugging Face, or a folder")
    options = parser.parse_args()
    for kind in (AutoTokenizer, AutoModelForCausalLM):  # the hosts reach only each other
        kind.from_pretrained(options.model)
    os.environ["HF_HUB_OFFLINE"] = "1"
    runs = Runs(options.json, again=options.again)
    still = {"method": "DDP", "name": options.model, "steps": 3, "lr": 0}
    runs.get(still, 2, partial(launch, train, 2, LINK, **still))

    def trained(method: str, lr: float) -> dict[str, Any]:
        ranks, link, _ = METHODS[method]
        case = {"method": method, "name": options.model, "steps": options.steps, "lr": lr}
        return runs.get(case, ranks, partial(launch, train, ranks, link, **case))

    for method, (_, _, rate) in METHODS.items():
        search_rate(partial(trained, method), rate)


if __name__ == "__main__":
    main()
