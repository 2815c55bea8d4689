"""An `Averager`, a `Replica` and the server in the loops that PyTorch's users write."""

import pytest
import torch
from mpi4py import MPI

from paropt_hpc import Averager, ParameterServer, Replica
from paropt_hpc.train import AllReduce

WORLD = MPI.COMM_WORLD
SEVERAL = WORLD.size > 1


def said(caplog, words):
    return WORLD.allreduce(sum(words in one for one in caplog.messages))


@pytest.mark.parametrize("is_inside", [False, True])
def test_the_optimizers_state_inside_the_servers_loop_gets_a_warning(caplog, is_inside):
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters())
    replica = Replica(ParameterServer(WORLD, optimizer, policy="speculate"), model)
    for _ in range(2):
        for part in replica.batches(list(torch.ones(3, 8, 4))):
            model(part).mean().backward()
            replica.step()
            if is_inside:
                optimizer.state_dict()
        assert optimizer.state_dict()["state"]
    assert said(caplog, "optimizer and scheduler") == (is_inside and SEVERAL)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["gradients", "call", "gossip", "replica"])
def test_a_compiled_step_works_from_its_first_call(kind):
    torch.compiler.reset()
    torch.manual_seed(0)
    model, graphs = torch.nn.Linear(4, 1, bias=False), []
    average = Averager(WORLD, topology="ring" if kind == "gossip" else None)
    replica = Replica(AllReduce(WORLD), model)

    @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph)
    def step(x):
        model.weight.grad = x + 1
        if kind == "gradients":
            average.gradients(model)
        elif kind == "replica":
            replica.step()
        else:
            average([model.weight.grad], out=[model.weight.grad])
        return 2 * model.weight.grad

    for _ in range(3):
        total = WORLD.allreduce(step(torch.full((1, 4), float(WORLD.rank)))[0, 0].item())
        assert total == pytest.approx(WORLD.size * (WORLD.size + 1))
    assert len(graphs) <= 2  # before and after the call, and none of the package


@pytest.mark.medium
def test_the_servers_loop_works_in_a_compiled_function():
    torch.compiler.reset()
    model = torch.nn.Linear(4, 1).apply(lambda one: [x.data.zero_() for x in one.parameters()])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    replica = Replica(ParameterServer(WORLD, optimizer, policy="speculate"), model)

    @torch.compile(backend="eager")
    def epoch():
        for part in replica.batches(list(torch.ones(3, 8, 4))):
            model.zero_grad()
            model(part).mean().backward()
            replica.step()

    epoch()
    assert model.bias.item() == pytest.approx(-3)


def test_the_profiler_shows_each_call():
    average, model = Averager(WORLD), torch.nn.Linear(1, 1)
    with torch.profiler.profile() as profile:
        for _ in range(2):
            model(torch.ones(1)).backward()
            average.gradients(model)
    assert [one.name for one in profile.events()].count("paropt::Averager") == 2
    assert average.report().steps == 1


@pytest.mark.parametrize("knows_model", [False, True])
def test_a_learned_scalar_is_not_taken_for_a_loss(caplog, knows_model):
    torch.manual_seed(0)
    model = torch.nn.Linear(100, 60)
    model.temperature = torch.nn.Parameter(torch.ones(()))
    (model(torch.ones(100)) / model.temperature).sum().backward()
    Averager(WORLD, bits=4, like=model if knows_model else None).gradients(model)
    assert not said(caplog, "scalars")
