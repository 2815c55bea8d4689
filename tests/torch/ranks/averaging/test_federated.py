"""The guide's snippet for federated averaging, as it is printed, on nodes with unequal data."""

import re
from copy import deepcopy
from pathlib import Path

import pytest
import torch
from mpi4py import MPI
from placed_ranks import placed
from torch import nn

from paropt_hpc import Averager

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(4,))]

WORLD = MPI.COMM_WORLD
GUIDE = Path(__file__).parents[4] / "docs/mpi/averager.md"
ROUNDS, LOAD = 24, 16


def snippet():
    section = GUIDE.read_text(encoding="utf-8").split("## Local SGD and federated averaging")[1]
    return re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(64, 80), nn.BatchNorm1d(80), nn.ReLU(), nn.Linear(80, 8))


def data(rank, seed):
    """Return inputs and labels. The ranks differ in their number, and in the mean of the inputs."""
    generator = torch.Generator().manual_seed(seed)
    teacher = torch.randn(64, 8, generator=generator)
    generator.manual_seed(100 * seed + rank + 1)
    inputs = torch.randn(200 + 50 * rank, 64, generator=generator)
    inputs += 0.3 * torch.randn(64, generator=generator)
    return inputs, (inputs @ teacher).argmax(1)


def train(model, inputs, labels, steps):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in torch.randint(len(labels), (steps, 32)):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs[batch]), labels[batch]).backward()
        optimizer.step()


def run(comm, seed, stored, *, is_exact):
    """Return the loss on all data after each round, and the bytes sent."""
    model = network(seed)
    own = data(WORLD.rank, seed)
    inputs, labels = all_data(seed)
    losses = []

    def note_loss():
        losses.append(nn.functional.cross_entropy(deepcopy(model).eval()(inputs), labels).item())

    def rounds_with_a_load(count):
        for number in range(count):
            if number == LOAD and stored:
                model.load_state_dict(stored)
            yield number
            note_loss()

    torch.manual_seed(1000 * seed + WORLD.rank)
    names = {
        "Averager": (lambda comm, method: Averager(comm)) if is_exact else Averager,
        "range": rounds_with_a_load,
        "train_locally": lambda model: train(model, *own, steps=3),
    }
    before = comm.traffic.bytes_sent
    exec(snippet(), names | {"comm": comm, "model": model, "rounds": ROUNDS, "dataset": own[1]})
    state = torch.cat([one.flatten().double() for one in model.state_dict().values()])
    assert torch.equal(state, WORLD.bcast(state))
    return losses, WORLD.allreduce(comm.traffic.bytes_sent - before)


def all_data(seed):
    return [*map(torch.cat, zip(*(data(rank, seed) for rank in range(WORLD.size)), strict=True))]


def better_weights(seed):
    """Return those of another run, which has had all the data."""
    if WORLD.rank > 0:
        return WORLD.bcast(None)
    train(model := network(seed + 50), *all_data(seed), steps=200)
    return WORLD.bcast(model.state_dict())


@pytest.mark.medium
@pytest.mark.parametrize("loads", [False, True])
def test_it_reaches_the_loss_of_exact_means(loads, caplog):
    seed = 0
    stored = better_weights(seed) if loads else None
    with placed(WORLD, WORLD.rank) as comm:
        exact, dense_bytes = run(comm, seed, stored, is_exact=True)
        losses, sent = run(comm, seed, stored, is_exact=False)
    assert exact[-1] < 0.5 * exact[0]
    assert not loads or exact[LOAD] < 0.7 * exact[LOAD - 1]
    assert losses[LOAD - 1 :] == pytest.approx(exact[LOAD - 1 :], rel=0.02)
    assert sent < 0.4 * dense_bytes
    assert not caplog.messages
