"""Time and loss of fine-tuning over a slow link: PeriodicSync, DDP, and one rank alone.

    pip install transformers
    sudo python benchmarks/slow_links/bench_finetuning.py --json FILE

distilgpt2 from Hugging Face, with 82 million parameters in float32, learns the sources of Python's
standard library; a rank reads one window in a step. The learning rate of each method is halved or
doubled until both neighbours are worse, on another part of the text than the reported one.

Losses do not depend on the link, and DDP would take hours over it, so the trainings run without
it; one rank that reads the windows of both computes DDP's gradients. Steps are then timed between
two hosts at 100 Mbit/s, in turns, also those of DDP with gradients in float16. The default takes
less than two hours on two cores. Each run is saved at once, and the next call skips it.
"""

import math
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import torch
import torch.distributed as dist
from harness.launching import launch, slowest
from harness.network_namespaces import check_rights
from harness.results import Result, Runs, runs_parser
from slow_links.curves import search_rate
from slow_links.language_model import LENGTH, batch, library
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR
from transformers import AutoModelForCausalLM, AutoTokenizer

from paropt_hpc.torch import PeriodicSync

NAME = "distilbert/distilgpt2"
LINK = 1e8, 0.0
WINDOWS = 32  # of each of the two parts of the text that measure the loss
POINTS = 4  # of a curve
ALONE, HALF = "one rank alone", "DDP, float16"
RATES = {"PeriodicSync": 4e-4, "DDP": 2e-4, ALONE: 2e-4}  # where the search begins
TIMED = {"PeriodicSync": 8, ALONE: 8, "DDP": 1, HALF: 1}  # steps in a turn; 8 are two rounds
# By default glibc returns the memory of the gradients in each step, which takes a third of it.
ALLOCATOR = {
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(1 << 34),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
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


@cache
def gloo() -> dist.ProcessGroup:
    """Return all ranks as a group of the baselines' backend; collective."""
    return dist.new_group(backend="gloo")


class Tuning:
    """One rank's part of a fine-tuning."""

    def __init__(self, method: str, name: str, lr: float, steps: int, text: Tensor) -> None:
        self.forward = self.model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr, fused=True)
        self.rates = LambdaLR(self.optimizer, lambda step: schedule(step, steps))
        self.sync = PeriodicSync(self.model, self.optimizer) if method == "PeriodicSync" else None
        readers = [dist.get_rank()]
        if method == "DDP" and dist.get_world_size() == 1:
            readers = [0, 1]
        elif method in ("DDP", HALF):
            self.forward = DistributedDataParallel(
                self.model, process_group=gloo(), init_sync=False, gradient_as_bucket_view=True
            )
        if method == HALF:
            self.forward.register_comm_hook(gloo(), fp16_compress_hook)
        self.text, self.draws = text, [torch.Generator().manual_seed(rank) for rank in readers]

    def run(self, steps: int) -> None:
        """Train for some steps."""
        for _ in range(steps):
            last = len(self.text) - LENGTH
            starts = torch.cat([torch.randint(last, (1,), generator=one) for one in self.draws])
            loss_of(self.forward, batch(self.text, starts)).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.rates.step()
            if self.sync:
                self.sync.step()

    def finish(self) -> None:
        """Give all ranks the same model."""
        if self.sync:
            self.sync.synchronize()


def train(method: str, lr: float, name: str, steps: int) -> Result:
    """Return the losses of a fine-tuning; the last ones are those of the synchronised model."""
    text, choose, report = read(name)
    tuning, curve = Tuning(method, name, lr, steps, text), []
    for begin, end in pairwise(steps * point // POINTS for point in range(POINTS + 1)):
        tuning.run(end - begin)
        if end == steps:
            tuning.finish()
        curve.append((end, measured(tuning.model, report)))
    return {"curve": curve, "choose": measured(tuning.model, choose)}


def seconds_of(call: Callable[[], object]) -> float:
    """Return the time of a call on the slowest rank; collective."""
    dist.barrier()
    began = time.perf_counter()
    call()
    dist.barrier(gloo())  # in MPI a rank that waits would keep its core busy
    return slowest(time.perf_counter() - began)


def time_steps(name: str, steps: int, turns: int) -> Result:
    """Return the seconds of a step in every turn and of the end, by method, and the first loss."""
    text, _, report = read(name)
    tunings = {method: Tuning(method, name, RATES["DDP"], steps, text) for method in TIMED}
    first = measured(tunings[ALONE].model, report)

    def step_seconds(method: str, count: int) -> float:
        own = 0 if method == ALONE and dist.get_rank() else count
        return seconds_of(partial(tunings[method].run, own)) / count

    for method in TIMED:  # the optimizers make their state, and DDP its buckets
        step_seconds(method, 2)
    times = [
        {method: step_seconds(method, TIMED[method]) for method in TIMED} for _ in range(turns)
    ]
    return {
        "first_loss": first,
        "step_s": {method: [turn[method] for turn in times] for method in TIMED},
        "finish_s": {method: seconds_of(tuning.finish) for method, tuning in tunings.items()},
    }


def main() -> None:
    """Train with each method, time their steps, and write the results."""
    parser = runs_parser(__doc__)
    parser.add_argument("--steps", type=int, default=320)
    parser.add_argument("--turns", type=int, default=3, help="of timed steps; 0 only trains")
    parser.add_argument("--model", default=NAME, help="name at Hugging Face, or a folder")
    options = parser.parse_args()
    if options.steps < POINTS:
        parser.error(f"--steps must be at least {POINTS}, got {options.steps}")
    if options.turns:
        check_rights()  # not only after the trainings
    for kind in (AutoTokenizer, AutoModelForCausalLM):  # the hosts reach only each other
        kind.from_pretrained(options.model)
    os.environ.update(ALLOCATOR, HF_HUB_OFFLINE="1")
    runs = Runs(options.json, again=options.again)
    sizes = {"name": options.model, "steps": options.steps}
    if not all(sizes.items() <= run.items() for run in runs.runs):
        parser.error(f"{options.json} has runs of another model or length; name another file")

    def trained(method: str, lr: float) -> Result:
        ranks, case = 2 if method == "PeriodicSync" else 1, sizes | {"method": method, "lr": lr}
        return runs.get(case, ranks, partial(launch, train, ranks, **case))

    def search(method: str) -> None:
        search_rate(partial(trained, method), RATES[method])

    search("PeriodicSync")
    with ThreadPoolExecutor() as pool:  # each takes one core
        list(pool.map(search, ["DDP", ALONE]))
    if options.turns:
        case = sizes | {"turns": options.turns}
        runs.get(case, 2, partial(launch, time_steps, 2, LINK, **case))


if __name__ == "__main__":
    main()
