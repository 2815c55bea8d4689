"""An `Averager` that gets a module leaves the ranks with one model."""

import pytest
import torch
from mpi4py import MPI
from torch import nn

import paropt_hpc
import paropt_hpc.torch
from paropt_hpc import Averager, Replica
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout, ConfigError
from paropt_hpc.train import AllReduce

pytestmark = pytest.mark.mpi(min_size=2)

WORLD = MPI.COMM_WORLD


@pytest.fixture
def comm():
    with Communicator(WORLD, node_size=1) as made:
        yield made


def new_model(seed=WORLD.rank):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(80, 80), nn.BatchNorm1d(80), nn.Linear(80, 2))
    model[0].bias.requires_grad_(False)
    model.register_buffer("features", torch.randn(5, dtype=torch.cfloat))
    model.register_buffer("order", torch.randperm(9))
    return model


def values(model):
    return {name: one.clone() for name, one in model.state_dict().items()}


def assert_same(model, expected):
    torch.testing.assert_close(values(model), expected, rtol=0, atol=0)


def with_gradients(model):
    for one in model.parameters():
        one.grad = torch.ones_like(one) if one.requires_grad else None
    return model


@pytest.mark.parametrize("method", [None, "quantized", "gossip"])
def test_finish_averages_what_differs(comm, method):
    model = new_model()
    model[1].running_mean += comm.rank
    samples = None if method == "gossip" else 1 + 8 * comm.rank
    weights, states = WORLD.allgather(samples or 1), WORLD.allgather(values(model))
    Averager(comm, method=method).finish(model, out=model, samples=samples)
    for name, found in values(model).items():
        mean = sum(n * one[name] for n, one in zip(weights, states, strict=True)) / sum(weights)
        torch.testing.assert_close(found, states[0][name] if found.dtype == torch.int64 else mean)
    assert_same(model, WORLD.bcast(values(model)))


def test_a_rank_without_samples_does_not_count(comm):
    model = new_model(min(comm.rank, 1))
    if comm.rank == 0:
        model[0].weight.data.fill_(torch.nan)
        model[1].running_var.fill_(torch.nan)
    Averager(comm).finish(model, out=model, samples=min(comm.rank, 1))
    torch.testing.assert_close(values(model), values(new_model(1)))
    with pytest.raises(ConfigError, match="more than 0"):
        Averager(comm).finish(model, out=model, samples=0)


def test_finish_neither_sends_nor_changes_what_is_equal(comm):
    model, average, sent = new_model(0), Averager(comm), comm.traffic.bytes_sent
    average.finish(model, out=model, samples=1 + comm.rank)
    assert_same(model, values(new_model(0)))
    assert comm.traffic.bytes_sent - sent < model[0].weight.nbytes / 4


def test_layers_of_a_rank_s_own_stay_outside_the_shared_submodule(comm):
    model = nn.Sequential(new_model(), nn.Linear(2, 1 + comm.rank))
    head, average = values(model[1]), Averager(comm)
    for call in average.gradients, lambda one: average.finish(one, out=one):
        with pytest.raises(ConfigError, match=r"1\.weight of shape \(1, 2\).*pass the submodule"):
            call(model)
        call(with_gradients(model[0]))
    assert_same(model[1], head)


@pytest.mark.parametrize(
    "options", [{}, {"method": "topk"}, {"method": "gossip"}, {"like": new_model()}]
)
def test_a_new_run_starts_from_the_model_of_rank_0(comm, options, caplog):
    model, average = with_gradients(new_model()), Averager(comm, **options)
    model.register_buffer("cache", torch.zeros(1 + comm.rank), persistent=False)
    average.gradients(model)
    assert_same(model, values(new_model(0)))
    model[2].bias.data.fill_(comm.rank)
    average.gradients(model)
    assert (model[2].bias == comm.rank).all()
    assert not caplog.messages


@pytest.mark.parametrize("finishes", [False, True])
def test_expanded_buffers_become_equal_and_caches_stay(comm, finishes):
    model, average = with_gradients(new_model()), Averager(comm)
    model.register_buffer("rows", torch.full((4,), float(comm.rank)).expand(3, 4))
    model.register_buffer("cache", torch.ones(1 + comm.rank), persistent=False)
    average.finish(model, out=model) if finishes else average.gradients(model)
    assert (model.rows == finishes * (comm.size - 1) / 2).all()
    assert model.cache.tolist() == [1] * (1 + comm.rank)


@pytest.mark.parametrize("as_list", [False, True])
def test_tracked_gossip_does_not_blend_unrelated_weights(comm, as_list):
    model, gossip = with_gradients(new_model()), Averager(comm, method="gossip")
    given = list(model.parameters()) if as_list else model
    gossip.gradients(given)
    gossip(given, out=given)
    torch.testing.assert_close(list(model.parameters()), list(new_model(0).parameters()))


def test_tracked_gossip_leaves_frozen_parameters_of_a_rank_s_own_shape(comm):
    model = with_gradients(new_model())
    model.own = nn.Parameter(torch.full((1 + comm.rank,), float(comm.rank)), requires_grad=False)
    Averager(comm, method="gossip").gradients(model)
    assert model.own.tolist() == [comm.rank] * (1 + comm.rank)
    assert torch.equal(model[0].weight, new_model(0)[0].weight)


def test_plain_mixing_does_not_broadcast(comm):
    model = nn.Linear(1, 1, bias=False)
    nn.init.constant_(model.weight, comm.rank)
    Averager(comm, topology="ring")(model, out=model)
    assert WORLD.allreduce(model.weight.item()) == pytest.approx(sum(range(comm.size)))


@pytest.mark.parametrize("method", [None, "gossip"])
def test_a_loaded_state_keeps_the_models_as_they_are(comm, method):
    model, average = with_gradients(new_model()), Averager(comm, method=method)
    average.load_state_dict(Averager(comm, method=method).state_dict())
    average.gradients(model)
    assert_same(model, values(new_model()))


@pytest.mark.parametrize("kind", ["mpi4py", "torch"])
@pytest.mark.parametrize("saves_averager", [False, True])
def test_a_checkpointer_keeps_the_models_that_it_has_restored(kind, saves_averager, tmp_path):
    folder = WORLD.bcast(tmp_path)

    def run(model):
        average = Averager(WORLD)
        averagers = {"average": average} if saves_averager else {}
        if kind == "torch":
            checkpointer = paropt_hpc.torch.Checkpointer(folder, model=model, **averagers)
            checkpointer.load()
        else:
            checkpointer = paropt_hpc.Checkpointer(folder, *averagers.values())
            model.load_state_dict(checkpointer.restore(model.state_dict()))
        average.gradients(with_gradients(model))
        found = values(model)
        model[2].bias.data.fill_(WORLD.rank)
        checkpointer.step(*([] if kind == "torch" else [model.state_dict()]))
        checkpointer.save()
        checkpointer.close()
        return found

    torch.testing.assert_close(run(first := new_model()), values(new_model(0)))
    torch.testing.assert_close(run(new_model()), values(first))


def in_own_order():
    """Return a module whose tensors have one value on all ranks, and their gradients too."""
    model = nn.Module()
    for name in "cba" if WORLD.rank == 1 else "abc":
        number = ord(name)
        model.register_buffer(f"{name}_mean", torch.full((3,), float(number + WORLD.rank)))
        model.register_parameter(name, nn.Parameter(torch.full((2 + number % 2,), float(number))))
        getattr(model, name).grad = getattr(model, name).detach().clone()
    tied = nn.Parameter(torch.zeros(3))
    tied.grad = torch.zeros(3)
    for name in "yx" if WORLD.rank == 1 else "xy":
        model.register_parameter(name, tied)
    return model


@pytest.mark.parametrize("kind", ["gradients", "like", "finish", "replica"])
def test_tensors_are_paired_by_name(comm, kind):
    model = in_own_order()
    if kind == "replica":
        replica = Replica(AllReduce(comm), model)
        replica.step()
        replica.finish()
    elif kind == "finish":
        Averager(comm).finish(model, out=model)
    else:
        average = Averager(comm, like=model if kind == "like" else None)
        for _ in range(2):
            average.gradients(model)
    for name in "abc":
        param, offset = getattr(model, name), (comm.size - 1) / 2 * (kind == "finish")
        assert param.tolist() == param.grad.tolist() == pytest.approx([ord(name)] * len(param))
        assert getattr(model, f"{name}_mean").tolist() == [ord(name) + offset] * 3


def test_the_timeout_of_an_extra_batch_names_the_remedy():
    comm = Communicator(WORLD, node_size=1)
    model, average = with_gradients(new_model()), Averager(comm, method="quantized")
    average.gradients(model)
    comm.timeout = 0.1
    if comm.rank == 0:
        with pytest.raises(CollectiveTimeout, match=r"call 2 of this rank's Averager.*samples=0"):
            average.gradients(model)
    WORLD.Barrier()
    comm.abandon()
