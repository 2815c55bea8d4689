"""compress_gradients in loops that are not one steady training, and what it says of them."""

import pickle

import pytest
import torch
import torch.distributed as dist
from few_bits_training import ERROR, WIDTH, compressed, gradient, loss, network, sharded, train
from regression import equal_on_all_ranks
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import MuonAdamW, compress_gradients
from paropt_hpc.torch.compression import auto_bits, hsdp

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("nodes")]


@pytest.fixture
def link(monkeypatch):
    """Return a function that sets the bytes per second that "auto" measures."""
    return lambda bandwidth: monkeypatch.setattr(auto_bits, "time_link", lambda *_: (0, bandwidth))


def error(model, exact, step, factor=1.0):
    found, expected = (gradient(one, step, factor) for one in (model, exact))
    return (found - expected).norm() / expected.norm()


@pytest.mark.medium
@pytest.mark.parametrize("bits", ERROR)
@pytest.mark.parametrize(
    "factors",
    [[1000] * 5 + [1] * 3, [1, 1, 1, 30, 1, 1], [1, 100] * 4, [1, 1, 1e-9, 1e-9]],
    ids=["new phase", "skipped batch", "discarded passes", "tiny loss"],
)
def test_no_gradient_inherits_from_a_larger_one(passes, bits, factors):
    model, exact = compressed(bits)[0], DistributedDataParallel(network())
    assert max(error(model, exact, *one) for one in enumerate(factors)) < ERROR[bits]


@pytest.mark.medium
@pytest.mark.parametrize("bits", ERROR)
def test_a_pass_without_any_gradient_gets_none(passes, bits):
    model, _ = compressed(bits)
    for step in range(3):
        gradient(model, step)
    assert not gradient(model, 3, 0.0).any()


@pytest.mark.parametrize("bits", [4, 8])
def test_from_4_bits_on_the_state_has_no_residual(rank, bits):
    model, state = compressed(bits)
    gradient(model, 0)
    parts = state.state_dict()[f"rank{rank}"][0]["parts"].values()
    assert {len(part[name]) for part in parts for name in ("residual", "owned")} == {0}


@pytest.mark.medium
def test_outputs_with_a_small_weight_in_the_loss_are_learnt(rank):
    torch.manual_seed(0)
    target, weights = torch.randn(256, 32) / 6, torch.tensor([1, 1e-3]).repeat(128)
    model, _ = compressed(4, nn.Linear(32, 256, bias=False))
    optimizer = torch.optim.Adam(model.parameters(), 0.01, eps=1e-12)
    torch.manual_seed(1 + rank)
    for _ in range(200):
        x = torch.randn(64, 32)
        optimizer.zero_grad()
        ((model(x) - x @ target.T).square() * weights).mean().backward()
        optimizer.step()
    assert (model.module.weight - target)[1::2].norm() < 0.4 * target[1::2].norm()


def test_bits_that_were_set_are_resumed_unless_they_are_set_again():
    model, state = compressed(4)
    state.bits = 8
    gradient(model, 0)
    for again in None, 3:
        resumed, loaded = compressed(4)
        loaded.load_state_dict(state.state_dict())
        if again:
            loaded.bits = again
        gradient(resumed, 1)
        assert loaded.bits == (again or 8)


class Between(nn.Module):
    """A layer between neighbours of any size, whose gradients have any size."""

    def __init__(self, entries, factor):
        super().__init__()
        self.before, self.factor = nn.Parameter(torch.ones(entries)), factor
        self.layers = network()
        self.after = nn.Linear(entries, 1)

    def forward(self, x):
        others = self.after(self.before * x.mean() * self.factor)
        return self.layers(x) + (others - others.detach())


@pytest.mark.medium
@pytest.mark.parametrize("bits", ERROR)
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
def test_the_rounding_of_a_parameter_does_not_depend_on_its_neighbours(
    passes, nodes, bits, per_node
):
    nodes(lambda rank: rank // per_node)
    models = [
        compressed(bits, Between(entries, factor), bucket_cap_mb=cap)[0]
        for entries, factor, cap in [(1, 1, 25), (77, 1e4, 0.001), (9001, 1e-4, 0.03)]
    ]
    for step in range(4):
        for model in models:
            gradient(model, step)
        for first, *others in zip(*(one.module.layers.parameters() for one in models), strict=True):
            assert all(torch.equal(first.grad, other.grad) for other in others)


class Split(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.up, self.down = nn.Linear(WIDTH, 90), nn.Linear(90, 70), nn.Linear(70, 90)
        self.last = nn.Linear(90, 1)

    def forward(self, x):
        x = self.first(x)
        return self.last(x + self.down(self.up(x).relu()))


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("bits", [2, 4, "auto"])
def test_the_copies_of_tensor_parallelism_stay_equal(link, rank, bits):
    link(1e13 if rank % 2 else 1e3)
    mesh = init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("replica", "shard", "split"))
    torch.manual_seed(0)
    model = Split()
    parallelize_module(model, mesh["split"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    state = compress_gradients(fully_shard(model, mesh=mesh["replica", "shard"]), bits)
    torch.manual_seed(mesh["replica"].get_local_rank())
    for _ in range(10):
        model.zero_grad()
        model(torch.randn(8, WIDTH)).square().mean().backward()
        for param in *model.first.parameters(), *model.last.parameters(), model.down.bias:
            assert equal_on_all_ranks(param.grad.to_local())
    assert equal_on_all_ranks(torch.tensor(state.bits))


@pytest.mark.mpi(min_size=4)
def test_groups_that_cannot_ask_each_other_do_not_choose_by_their_timings(link, caplog, rank):
    link(1e13 if rank % 2 else 1e3)
    group = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])][rank % 2]
    model, state = compressed("auto", process_group=group)
    for step in range(9):
        gradient(model, step)
    assert state.bits == 4
    assert ("sending 4 bits" in caplog.text) == (rank < 2)
    assert "Mbit/s" not in caplog.text  # without a choice, the link is not timed


def test_auto_keeps_the_zeros_of_a_pruned_layer_on_any_link(link):
    link(10.0)
    layers, kept = network(), torch.arange(WIDTH**2).view(WIDTH, -1) % 5 == 0
    layers[2].weight.register_hook(lambda gradient: gradient * kept)
    model, state = compressed("auto", layers)
    for step in range(12):
        gradient(model, step)
        assert not layers[2].weight.grad[~kept].any()
    assert state.averager.trial is None


@pytest.mark.medium
def test_auto_does_not_count_a_host_that_the_link_blocks_as_computing(passes, monkeypatch):
    """Starting a job takes an hour, as if the queue of a GPU were full."""
    model, state = compressed("auto")
    clock, seen = [0.0], []
    monkeypatch.setattr(auto_bits.Clock, "mark", lambda _: clock[0])
    monkeypatch.setattr(auto_bits, "explanation", lambda costs, *_, **__: seen.append(costs) or "")
    for lane in state.averager.lanes:

        def blocking(job, start=lane.start):
            clock[0] += 3600
            start(job)

        monkeypatch.setattr(lane, "start", blocking)
    model.module[2].weight.register_hook(lambda _: clock.__setitem__(0, clock[0] + 1))
    for step in range(8):
        clock[0] += 2
        gradient(model, step)
    assert (seen[0].compute, seen[0].window) == (3, 1)


def test_a_loaded_choice_of_2_bits_is_named_with_its_price(said):
    model, state = compressed(2)
    gradient(model, 0)
    model, loaded = compressed("auto")
    loaded.load_state_dict(state.state_dict())
    gradient(model, 1)
    (line,) = said("sending 2 bits as the loaded state did")
    assert "more steps and noise" in line


@pytest.mark.medium
@pytest.mark.parametrize("bits", [2, 4])
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
def test_a_state_carries_over_to_other_buckets(passes, nodes, said, bits, per_node):
    nodes(lambda rank: rank // per_node)
    model, state = compressed(bits, bucket_cap_mb=0.001)
    for step in range(4):
        gradient(model, step)
    resumed, loaded = compressed(bits, bucket_cap_mb=1)
    loaded.load_state_dict(state.state_dict())
    assert loaded.averager.chunks != state.averager.chunks
    found, expected = gradient(resumed, 4), gradient(model, 4)
    if bits == 4 or state.averager.ranks.nodes.count == 2:
        assert torch.equal(found, expected)
    assert (found - expected).norm() < ERROR[bits] * expected.norm()
    assert not said("afresh")


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(WIDTH, 101) for _ in range(3))
        self.used = [0, 1, 2]

    def forward(self, x):
        return sum(self.experts[number](x) * 100**number for number in self.used).mean(1, True)


def test_fsdp2_with_parameters_that_come_and_go(monkeypatch, size):
    monkeypatch.setattr(hsdp, "MAX_ENTRIES", 5000)
    mesh = init_device_mesh("cpu", (size, 1), mesh_dim_names=("replica", "shard"))
    models = []
    for _ in range(2):
        torch.manual_seed(0)
        models.append(fully_shard(Experts(), mesh=mesh))
        models[-1].experts[0].requires_grad_(False)
    state = compress_gradients(models[0], 4)
    for step, used in enumerate([[0, 1, 2], [2], [1], [0, 1], [0], [0, 2]]):
        for model in models:
            model.used = used
            model.experts[0].requires_grad_(step > 2)
        assert 0 < error(*models, step) < ERROR[4]
    assert max(part.entries for part in state.averager.chunks) <= 5000 + 256


def test_fsdp2_resumes_to_the_bit_after_a_layer_was_trained_for_a_while(size):
    def frozen():
        model = sharded(size)
        model[0].requires_grad_(False)
        model[1].bias.requires_grad_(False)
        return model, compress_gradients(model, 4)

    (model, state), (resumed, loaded) = frozen(), frozen()
    for step in range(6):
        model[0].requires_grad_(step in (2, 3))
        gradient(model, step)
    loaded.load_state_dict(state.state_dict())
    assert all(torch.equal(gradient(resumed, step), gradient(model, step)) for step in (6, 7, 8))


@pytest.mark.medium
@pytest.mark.parametrize("backend", ["paropt", "gloo"])
@pytest.mark.parametrize("case", ["large", "small", "not broadcast"])
def test_buffers_are_named_once_if_they_outweigh_the_gradients(said, backend, case):
    layers = network()
    layers.register_buffer("mask", torch.ones(100 if case == "small" else 100_000))
    options = {"broadcast_buffers": False} if case == "not broadcast" else {}
    model, _ = compressed(4, layers, process_group=dist.new_group(backend=backend), **options)
    train(model, torch.optim.SGD(model.parameters(), 0.01), range(12))
    assert len(said()) == len(said("400,000 bytes of buffers")) == (case == "large")
    assert all("mask" in line and "broadcast_buffers=False" in line for line in said())


def test_a_sharded_optimizer_is_named_once_and_the_mean_of_a_loss_is_not(said):
    model, _ = compressed()
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.001)
    for step in range(12):
        train(model, optimizer, [step])
        dist.all_reduce(torch.ones(1))
    (line,) = said()
    assert "ZeroRedundancyOptimizer process_group=node_group()" in line


@pytest.mark.medium
@pytest.mark.parametrize("update", ["fused", "by hand"])
@pytest.mark.parametrize(("batches", "no_sync"), [(1, False), (4, False), (4, True)])
def test_accumulation_without_no_sync_is_named_once(said, update, batches, no_sync):
    model, _ = compressed()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for step in range(8):
        for batch in range(batches):
            model.require_backward_grad_sync = not no_sync or batch == batches - 1
            loss(model, step).backward()
        if update == "fused":
            optimizer.step()
        for param in model.parameters() if update == "by hand" else ():
            param.detach().sub_(param.grad, alpha=0.001)
        model.zero_grad()
    assert len(said()) == len(said("4 backward passes")) == (batches > 1 and not no_sync)
    assert all("model.no_sync()" in line for line in said())


def with_lbfgs(model):
    def closure():
        gradient(model, 0)
        dist.all_reduce(total := loss(model.module, 0).detach())
        return total

    optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=4)
    for _ in range(4):
        optimizer.step(closure)


@pytest.mark.medium
@pytest.mark.parametrize("bits", [4, 8])
def test_lbfgs_is_told_of_8_bits_also_in_a_later_phase(said, bits):
    model, state = compressed(bits)
    train(model, torch.optim.Adam(model.parameters()), range(3))
    with_lbfgs(DistributedDataParallel(network()))
    gradient(model, 0)
    assert not said()
    with_lbfgs(model)
    assert len(said()) == len(said("LBFGS")) == (bits == 4)
    state.bits = 8
    assert error(model, DistributedDataParallel(pickle.loads(pickle.dumps(model.module))), 1) < 0.03


@pytest.mark.medium
def test_auto_gives_8_bits_to_lbfgs_and_to_muon_without_whitening(link, said, size):
    link(1e3)
    model, state = compressed("auto")
    with_lbfgs(model)
    assert state.bits == 8
    model = sharded(size)
    state = compress_gradients(model)
    optimizer = type("Muon", (torch.optim.SGD,), {})(model.parameters(), 0.01)
    for step in range(9):
        gradient(model, step)
        optimizer.step()
    assert state.bits == 8
    model, state = compressed("auto")
    train(model, MuonAdamW(model, 0.01), range(9))
    assert state.bits == 4
    assert len(said("pin it")) == 3
    assert not said("pass bits=8")


def test_other_wrappers_get_advice_that_works(size):
    with pytest.raises(ConfigError, match=r"DistributedDataParallel\(model\) in place of that"):
        compress_gradients(replicate(network()))
    fsdp1 = FullyShardedDataParallel(network(), device_id=torch.device("cpu"))
    with pytest.raises(ConfigError, match=r"FSDP1.*fully_shard in its place"):
        compress_gradients(fsdp1)
    with pytest.raises(ConfigError, match="must fit into a node"):
        compress_gradients(fully_shard(network(), mesh=init_device_mesh("cpu", (size,))))
    with pytest.raises(TypeError, match=r"save state.state_dict\(\)"):
        pickle.dumps(compressed()[1])
