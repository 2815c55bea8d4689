"""Compression under DDP: the right mean, and residuals that survive new buckets and checkpoints."""

import math

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from mpi4py import MPI
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.torch.connection import Connection, connect
from paropt_hpc.torch.hooks import QuantizeState, TopKState, quantize_hook, topk_hook

WIDTH = 80  # weights of 6400 entries: enough to be compressed


def network():
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 1)
    )


class Shuffled(nn.Module):
    """Runs its layers in another order than it lists them, so that parts span DDP's buckets."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.head = nn.Linear(WIDTH // 2, 1)
        self.layers = nn.ModuleList(nn.Linear(WIDTH // 2, WIDTH // 2) for _ in range(9))

    def forward(self, x):
        x = x[:, ::2]
        for number in 4, 0, 8, 2, 6, 1, 7, 3, 5:
            x = x + self.layers[number](x).tanh()
        return self.head(x)


def waiting_hook(state, bucket):
    future = topk_hook(state, bucket)
    future.wait()
    return future


def parallel(state, hook, make=network):
    model = DistributedDataParallel(make(), bucket_cap_mb=0.02)
    model.register_comm_hook(state, hook)
    return model


def loss(model, step, rank):
    generator = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(8, WIDTH, generator=generator)
    return nn.functional.mse_loss(model(x), x[:, :3].sum(dim=1, keepdim=True))


def gradients(model, step, rank):
    model.zero_grad()
    loss(model, step, rank).backward()
    return {name: param.grad.clone() for name, param in model.module.named_parameters()}


def mean(tensor):
    copy = tensor.clone()
    dist.all_reduce(copy, dist.ReduceOp.AVG)
    return copy


@pytest.mark.medium
@pytest.mark.parametrize(
    ("state", "hook"),
    [
        (lambda: TopKState(0.05), topk_hook),
        (lambda: QuantizeState("int8"), quantize_hook),
        (TopKState, waiting_hook),
    ],
    ids=["topk", "quantize", "waiting"],
)
@pytest.mark.parametrize("make", [network, Shuffled])
def test_unsent_changes_stay_in_the_residual(rank, state, hook, make):
    """Over several steps nothing is lost, although DDP rebuilds its buckets after the first."""
    state = state()
    model, dense = parallel(state, hook, make), DistributedDataParallel(make())
    sent, given = {}, {}
    for step in range(4):
        for total, one in ((sent, model), (given, dense)):
            for name, gradient in gradients(one, step, rank).items():
                total[name] = total.get(name, 0) + gradient
    residuals = state.state_dict()[f"rank{rank}"]
    assert list(residuals) == list(sent)
    for name, total in sent.items():
        torch.testing.assert_close(total + mean(residuals[name]), given[name], rtol=1e-4, atol=1e-5)
    assert (
        dist.get_world_size() == 1
        or hook is waiting_hook
        or any(part.any() for part in residuals.values())
    )


def test_training_converges(rank):
    model = parallel(TopKState(0.05), topk_hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for step in range(150):
        optimizer.zero_grad()
        found = loss(model, step, rank)
        found.backward()
        optimizer.step()
    assert mean(found.detach()) < 0.5  # 3 at the start
    for param in model.parameters():
        torch.testing.assert_close(mean(param.detach()), param.detach(), rtol=0, atol=1e-6)


STATES = {
    "topk": lambda: TopKState(0.05, warmup_steps=6),
    "topk in 2 bits": lambda: TopKState(0.05, bits=2),
    "momentum": lambda: TopKState(0.05, momentum=0.9),
    "int8": QuantizeState,
    "qsgd4": lambda: QuantizeState("qsgd4"),
}


def assert_same_steps(one, other, steps, rank):
    for step in steps:
        found = gradients(one, step, rank), gradients(other, step, rank)
        torch.testing.assert_close(*found, rtol=0, atol=0)


@pytest.mark.medium
@pytest.mark.parametrize(("make", "steps"), [(network, 3), (Shuffled, 1)])
@pytest.mark.parametrize("kind", STATES)
def test_a_resumed_run_continues_exactly(rank, folder, kind, make, steps):
    saved, loaded = STATES[kind](), STATES[kind]()
    whole, resumed = (parallel(state, topk_hook, make) for state in (saved, loaded))
    for step in range(steps):
        gradients(whole, step, rank)
    dcp.save({"hook": saved}, checkpoint_id=folder)
    dcp.load({"hook": loaded}, checkpoint_id=folder)
    assert_same_steps(whole, resumed, range(3, 6), rank)
    gradients(whole, 6, rank)
    loaded.load_state_dict(saved.state_dict())
    assert_same_steps(whole, resumed, [7], rank)


def test_a_state_stored_without_velocity_and_counters_loads(rank, folder):
    model = parallel(state := TopKState(momentum=0.9, warmup_steps=6), topk_hook, Shuffled)
    residuals = {name: param.detach() + rank for name, param in model.module.named_parameters()}
    dcp.save({"hook": {"counters": {}, f"rank{rank}": residuals}}, checkpoint_id=folder)
    dcp.load({"hook": state}, checkpoint_id=folder)
    for name, tensor in state.state_dict()[f"rank{rank}"].items():
        assert torch.equal(tensor, residuals[name] + 0j)


@pytest.mark.medium
@pytest.mark.parametrize("kind", STATES)
def test_an_overflow_in_one_bucket_of_one_rank_leaves_no_trace(rank, size, kind):
    hit, spared = (parallel(STATES[kind](), topk_hook) for _ in range(2))
    factor = math.inf if rank == size - 1 else 1
    for step, layer in enumerate([0, 0, 4]):
        with hit.module[layer].weight.register_hook(lambda gradient: gradient * factor):
            assert not gradients(hit, 9, rank)[f"{layer}.weight"].isfinite().any()
        assert_same_steps(hit, spared, [step], rank)


def test_residuals_follow_the_loss_scale(rank):
    scaler = torch.GradScaler("cpu", growth_interval=2)
    scaled, plain = (parallel(TopKState(scaler=one), topk_hook) for one in (scaler, None))
    optimizer = torch.optim.SGD(scaled.parameters(), 0.0)
    for step in range(7):
        optimizer.zero_grad()
        scaler.scale(loss(scaled, step, rank) * (1e38 if (rank, step) == (0, 2) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        if step != 2:
            assert torch.equal(
                scaled.module[0].weight.grad, gradients(plain, step, rank)["0.weight"]
            )
    assert scaler.get_scale() == 2**18


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("make", [TopKState, QuantizeState])
def test_16_bits_lose_nothing_although_sums_exceed_float16(rank, make, dtype):
    model = parallel(state := make(), topk_hook, lambda: nn.Linear(5000, 1, dtype=dtype))
    x, sent = torch.linspace(1, 50_000, 5000).to(dtype), 0
    for _ in range(4):
        model.zero_grad()
        model(x).backward()
        sent += model.module.weight.grad[0].float()
    residual = state.state_dict()[f"rank{rank}"]["weight"][0]
    torch.testing.assert_close(sent + mean(residual), 4 * x.float(), rtol=0.01, atol=1)


def test_the_model_is_found_as_a_subclass_or_passed(rank, monkeypatch):
    found = type("Own", (DistributedDataParallel,), {})(network())
    found.register_comm_hook(TopKState(), topk_hook)
    expected = gradients(found, 0, rank)
    monkeypatch.delattr("gc.get_objects")
    for inner in False, True:
        model = DistributedDataParallel(network(), gradient_as_bucket_view=True)
        model.register_comm_hook(TopKState(model=model.module if inner else model), topk_hook)
        torch.testing.assert_close(gradients(model, 0, rank), expected, rtol=0, atol=0)


def test_ranks_with_fewer_batches_join(rank):
    model = parallel(TopKState(), topk_hook, Shuffled)
    with model.join():
        for step in range(2 + rank):
            found = gradients(model, step, rank)
    assert found["head.bias"].isfinite().all()


def test_states_of_other_models_and_ranks_are_refused(rank):
    state = TopKState(model=network())
    with pytest.raises(DataError, match="every rank must save and load its own"):
        state.load_state_dict({"counters": {}, "rank9": {}})
    with pytest.raises(DataError, match="bias has 80 entries, but 1 in the state"):
        state.load_state_dict({"counters": {}, f"rank{rank}": {"0.bias": torch.ones(1)}})
    with pytest.raises(ConfigError, match="another model"):
        gradients(parallel(state, topk_hook), 0, rank)


def test_an_error_in_a_deferred_bucket_is_raised(rank, monkeypatch):
    model = parallel(TopKState(), topk_hook, Shuffled)
    gradients(model, 0, rank)
    monkeypatch.setattr("paropt_hpc.exchange.Sparse.finish", lambda *_, **__: 1 / 0)
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        gradients(model, 1, rank)


def test_a_state_without_a_model():
    with pytest.raises(ConfigError, match="register_comm_hook"):
        TopKState(0.01).state_dict()


def test_wrong_options_are_refused_at_once():
    with pytest.raises(ConfigError, match="density"):
        TopKState(2)


@pytest.mark.parametrize("node_size", [1, 2])
def test_top_k_warns_once_on_several_nodes_of_several_ranks(node_size, caplog):
    with Communicator(MPI.COMM_WORLD, node_size=node_size) as comm:
        state = TopKState(0.04, bits=2)
        state._connection = Connection(comm, connect().sequence)
        model = parallel(state, topk_hook)
        for step in range(2):
            gradients(model, step, comm.rank)
    assert len(caplog.messages) == (comm.rank == 0 and 1 < node_size < comm.size)
    assert all("method='topk'" in text for text in caplog.messages)
