"""Loss and bytes of PeriodicSync, Top-k, gossip and a parameter server, on 4 and 16 ranks.

    python benchmarks/slow_links/bench_methods.py --json FILE [--ranks 4] [--methods gossip]

All train the GPT of bench_headline.py with AdamW, for as many steps and with the same global batch,
on real ranks. bench_few_bits_steps.py has the losses of DDP and of few bits. The learning rate is
chosen on 4 ranks and the first seed: it is halved or doubled until both neighbours are worse.
Gossip is on a ring. The parameter server is one more rank; an update takes as many gradients as
there are workers, and none is dropped. Only its result depends on timing. Each run is saved at
once; the next call skips it.
"""

import itertools
import platform
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
from harness.launching import launch, slowest
from harness.results import Result, Runs, runs_parser
from slow_links.curves import search_rate
from slow_links.language_model import GPT, LENGTH, Text, loss_of_rank
from slow_links.methods import METHODS, SIZES, Training, loss_on, schedule
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.train.gossip import Gossip
from paropt_hpc.train.optimizers import AdamW
from paropt_hpc.train.parameter_server import ParameterServer, default_bound

SERVER = "parameter server"
RATES = {"PeriodicSync": 6e-3, "Top-k": 1.5e-3, "gossip": 6e-3, SERVER: 3e-3}  # the first to try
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


def train_in_engine(
    method: str, lr: float, seed: int, steps: int, windows: int, **sizes: int
) -> Result:
    """Train with a strategy of ``paropt train``, which works on one flat array."""
    from mpi4py import MPI

    torch.manual_seed(seed)
    text, draws = Text.read(None), torch.Generator().manual_seed(seed)
    comm = Communicator(MPI.COMM_WORLD)
    model, workers = GPT(text.symbols, **sizes), comm.size - (method == SERVER)
    flat = parameters_to_vector(model.parameters()).detach()
    vector_to_parameters(flat, model.parameters())  # as views
    optimizer = AdamW(lambda step: lr * schedule(step, steps), (0.9, 0.99), weight_decay=0.1)
    if method == SERVER:
        bound = default_bound(len(text.train) // (windows * LENGTH), workers, workers)
        strategy = ParameterServer(comm, optimizer, bound, policy="wait", group=workers)
    else:
        strategy = Gossip(comm, optimizer, topology.ring(comm.size))
    strategy.start(flat.numpy())
    comm.traffic.reset()
    for _ in range(steps if comm.rank < workers else 0):
        starts = torch.randint(len(text.train) - LENGTH, (windows,), generator=draws)
        loss = loss_of_rank(model, text.train, starts, comm.rank, workers)
        gradient = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
        strategy.step(flat.numpy(), gradient.numpy())
    strategy.finish(flat.numpy())
    return results_of(model, text, comm.traffic.bytes_sent / steps)


def train(method: str, seeds: list[int], **case: Any) -> list[Result]:
    """Train with each seed, as one of the ranks."""
    once = train_in_torch if method in METHODS else train_in_engine
    python = {"python": platform.python_version()}  # of the text
    return [once(method, seed=seed, **case) | python for seed in seeds]


def trained(runs: Runs, ranks: int, seeds: Iterable[int], **case: Any) -> list[Result]:
    """Return the run of each seed. The missing ones share a job, since ranks are slow to start."""
    cases = {seed: case | {"ranks": ranks, "seed": seed} for seed in seeds}
    found, method = {}, case["method"]
    if missing := [seed for seed, one in cases.items() if not runs.find(one)]:
        link, size = LINK if method == "Top-k" else None, ranks + (method == SERVER)
        results = launch(train, size, link, emulated=True, seeds=missing, **case)
        found = dict(zip(missing, results, strict=True))
    return [runs.get(one, ranks, partial(found.pop, seed)) for seed, one in cases.items()]


def main() -> None:
    """Train what is not stored yet."""
    parser = runs_parser(__doc__)
    parser.add_argument("--methods", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--ranks", nargs="+", type=int, choices=(2, 4, 8, 16, 32), default=[4, 16])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=SIZES["steps"])
    options = parser.parse_args()
    runs, sizes = Runs(options.json, again=options.again), SIZES | {"steps": options.steps}

    def first_seed(method: str, lr: float) -> Result:
        return trained(runs, 4, [0], **sizes, method=method, lr=lr)[0]

    for ranks, method in itertools.product(options.ranks, options.methods):
        lr = search_rate(partial(first_seed, method), RATES[method])[0]["lr"]
        trained(runs, ranks, range(options.seeds), **sizes, method=method, lr=lr)


if __name__ == "__main__":
    main()
