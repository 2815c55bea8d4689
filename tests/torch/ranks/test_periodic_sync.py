"""Periodic synchronisation: the same bits on all ranks, the outer step, exact checkpoints."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError, DataError, DivergenceError
from paropt_hpc.exchange import Dense, Sparse
from paropt_hpc.torch.periodic_sync import PeriodicSync, largest_changes, node_group

WIDTH = 80  # weights of 6400 entries: enough to be compressed
SIGNS = {"exchange": lambda comm: Sparse(comm, TopK(1 / 32, values="sign"))}
AVERAGE = {"exchange": Dense}
DILOCO = {"exchange": Dense, "outer_lr": 0.7, "outer_momentum": 0.9}
SETTINGS = pytest.mark.parametrize(
    "settings", [{}, SIGNS, AVERAGE, DILOCO], ids=["default", "signs", "average", "diloco"]
)


class Network(nn.Module):
    """With a shared, a frozen and a normalising layer, and a large buffer that never changes."""

    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        shared = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.Sequential(
            shared, nn.BatchNorm1d(WIDTH), nn.Tanh(), shared, nn.Tanh(), nn.Linear(WIDTH, WIDTH)
        )
        self.layers[-1].requires_grad_(False)
        self.head = nn.Linear(WIDTH, 1)
        self.register_buffer("mask", torch.randn(100, 1000))

    def forward(self, x):
        return self.head(self.layers(x))


def start(seed=0, **settings):
    model = Network(seed)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    return model, optimizer, PeriodicSync(model, optimizer, **settings)


def step(model, optimizer, number, rank=0):
    generator = torch.Generator().manual_seed(1000 * number + rank)
    x = torch.randn(16, WIDTH, generator=generator)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(x), x[:, :3].sum(dim=1, keepdim=True))
    loss.backward()
    optimizer.step()
    return loss.detach()


def tensors(model):
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def trained(model):
    params = [param for param in model.parameters() if param.requires_grad]
    return nn.utils.parameters_to_vector(params).detach().clone()


def mean(tensor):
    copy = tensor.clone()
    dist.all_reduce(copy, dist.ReduceOp.AVG)
    return copy


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def assert_same_on_all_ranks(model):
    for tensor in model.state_dict().values():
        of_rank_0 = tensor.clone()
        dist.broadcast(of_rank_0, 0)
        assert_same(tensor, of_rank_0)


@SETTINGS
def test_ranks_agree_to_the_bit(rank, settings):
    model, optimizer, sync = start(seed=rank, **settings)
    assert_same_on_all_ranks(model)
    assert_same(tensors(model), tensors(Network(0)))
    for number in range(1, 11):
        step(model, optimizer, number, rank)
        sync.step()
        if number % 4 == 0:
            sync.synchronise()  # without a step in between
            assert_same_on_all_ranks(model)
    assert not torch.equal(mean(trained(model)), trained(model))
    sync.synchronise()
    assert_same_on_all_ranks(model)
    before = trained(model)
    sync.synchronise()  # without a step in between
    assert_same(trained(model), before)


@pytest.mark.medium
@SETTINGS
def test_one_rank_trains_as_without_synchronisation(rank, size, settings):
    own = [dist.new_group([one]) for one in range(size)][rank]
    model, optimizer, sync = start(group=own, **settings)
    plain = Network(0)
    theirs = torch.optim.AdamW(plain.parameters(), lr=0.003)
    for number in range(9):
        step(model, optimizer, number)
        sync.step()
        step(plain, theirs, number)
    assert_same(tensors(model), tensors(plain))
    assert sync.bytes_sent == 0


def test_the_outer_step_is_nesterov_momentum(rank):
    """As in torch's own optimizer, with the mean change of the ranks as the gradient."""
    model, optimizer, sync = start(local_steps=2, **DILOCO)
    common = nn.Parameter(trained(model))
    outer = torch.optim.SGD([common], lr=0.7, momentum=0.9, nesterov=True)
    for number in range(6):
        step(model, optimizer, number, rank)
        if number % 2:
            common.grad = common.detach() - mean(trained(model))
            outer.step()
        sync.step()
    torch.testing.assert_close(trained(model), common.detach(), rtol=1e-4, atol=1e-6)


def test_unsent_changes_stay_in_the_residual(rank):
    model, optimizer, sync = start(local_steps=2, outer_lr=1)
    for number in range(2):
        step(model, optimizer, number, rank)
    expected = mean(trained(model))
    for _ in range(2):
        sync.step()
    sync.synchronise(flush=False)
    residual = sync.state_dict()[f"rank{rank}"]["outer"]["exchange"]["compressor"]["residual"]
    assert residual.any()
    torch.testing.assert_close(trained(model) - mean(residual), expected, rtol=0, atol=1e-6)


@pytest.mark.medium
def test_training_converges_with_few_bytes(rank, size):
    """With the exchange for slow networks: "auto" might choose a faster one on this machine."""
    model, optimizer, sync = start(
        exchange=lambda comm: Sparse(comm, TopK(1 / 16, values="int8"), "allgather")
    )
    for number in range(400):
        loss = step(model, optimizer, number, rank)
        sync.step()
    assert mean(loss) < 0.5  # 3 at the start
    assert sync.bytes_sent < 400 * trained(model).nbytes * (size - 1) / 60


def test_the_guide_names_the_right_message_size():
    compressor = largest_changes(dist.group.WORLD.comm).compressor
    compressor.start(10**6, np.dtype(np.float32))
    change = np.random.default_rng(0).standard_normal(10**6, np.float32)
    assert 4 * change.nbytes / compressor.compress(change).nbytes == pytest.approx(270, rel=0.01)


@pytest.mark.medium
@SETTINGS
def test_a_resumed_run_continues_exactly(rank, folder, settings):
    """Saved between two synchronisations, beside the model of rank 0."""
    model, optimizer, sync = start(**settings)
    for number in range(6):
        step(model, optimizer, number, rank)
        sync.step()
    dcp.save({"model": model, "sync": sync}, checkpoint_id=folder)

    resumed, its_optimizer, its_sync = start(seed=1, **settings)
    dcp.load({"model": resumed, "sync": its_sync}, checkpoint_id=folder)
    for number in range(6, 13):
        step(model, optimizer, number, rank)
        sync.step()
        step(resumed, its_optimizer, number, rank)
        its_sync.step()
        assert_same(tensors(resumed), tensors(model))


def test_several_optimizers_resume_exactly(rank):
    def start_with_two(seed):
        model = Network(seed)
        head, layers = (part.parameters() for part in (model.head, model.layers))
        two = [torch.optim.SGD(head, 0.01, momentum=0.9), torch.optim.AdamW(layers, 0.003)]
        return model, two, PeriodicSync(model, two)

    def train(model, optimizers, sync, steps):
        for number in steps:
            step(model, optimizers[0], number, rank)
            optimizers[1].step()
            optimizers[1].zero_grad()
            sync.step()

    run, resumed = start_with_two(0), start_with_two(1)
    train(*run, range(6))
    resumed[2].load_state_dict(run[2].state_dict())
    for one in (run, resumed):
        train(*one, range(6, 13))
    assert_same(tensors(resumed[0]), tensors(run[0]))


@SETTINGS
def test_parameters_set_by_hand_stay(rank, settings):
    model, optimizer, sync = start(local_steps=1, **settings)
    step(model, optimizer, 0, rank)
    sync.step()
    best = Network(7).state_dict()
    model.load_state_dict(best)
    sync.synchronise()  # before it is saved
    assert_same(tensors(model), dict(best))


def start_in_pairs(rank, size, **settings):
    """Ranks 0 and 1 train as one, 2 and 3 too, as if they shared a node."""
    pairs = [list(range(size))[at : at + 2] for at in range(0, size, 2)]
    pair, _ = dist.new_subgroups_by_enumeration(pairs)
    model = DistributedDataParallel(Network(rank), process_group=pair)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    return pair, model, optimizer, PeriodicSync(model, optimizer, **settings)


@pytest.mark.medium
@SETTINGS
def test_ranks_of_a_node_train_as_one(rank, size, settings):
    pair, model, optimizer, sync = start_in_pairs(rank, size, **settings)
    for number in range(1, 11):
        step(model, optimizer, number, rank)
        sync.step()
        own, of_first = trained(model), trained(model)
        dist.broadcast(of_first, group=pair, group_src=0)
        assert_same(own, of_first)
    sync.synchronise()
    assert_same_on_all_ranks(model)
    if settings is AVERAGE:  # the other ranks only send buffers
        whole = sync.bytes_sent > 2 * trained(model).nbytes
        assert whole == (size > 2 and rank % 2 == 0)
    _, resumed, its_optimizer, its_sync = start_in_pairs(rank, size, **settings)
    its_sync.load_state_dict(sync.state_dict())
    for number in range(11, 16):
        for one in (model, optimizer, sync), (resumed, its_optimizer, its_sync):
            step(*one[:2], number, rank)
            one[2].step()
        assert_same(trained(resumed), trained(model))


@pytest.mark.medium
def test_a_compiled_model_of_a_node_is_sent_once():
    """PyTorch compiles a model around its ``DistributedDataParallel``."""
    model = torch.compile(DistributedDataParallel(Network(0)), backend="eager")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    sync = PeriodicSync(model, optimizer, local_steps=1, exchange=Dense)
    step(model, optimizer, 0)
    sync.step()
    assert sync.bytes_sent < trained(model).nbytes / 4  # buffers only


def test_an_error_between_nodes_ends_the_wait_of_all(rank, size):
    _, model, optimizer, sync = start_in_pairs(rank, size, exchange=Dense, local_steps=1)
    step(model, optimizer, 0, rank)
    nn.init.constant_(model.module.head.bias, torch.nan)
    with pytest.raises(Exception, match="no longer finite"):
        sync.step()


def test_the_group_of_a_node(rank, size, monkeypatch):
    assert dist.get_process_group_ranks(node_group()) == list(range(size))
    pair = [other for other in range(size) if other // 2 == rank // 2]
    monkeypatch.setattr(dist.group.WORLD.comm, "node_ranks", tuple(pair))
    assert dist.get_process_group_ranks(node_group()) == pair


def test_works_on_a_group_of_gloo(rank):
    model, optimizer, sync = start(local_steps=1, group=dist.new_group(backend="gloo"))
    step(model, optimizer, 0, rank)
    sync.step()
    sync.synchronise()
    assert_same_on_all_ranks(model)


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"local_steps": 0}, "local_steps"),
        ({"outer_momentum": 1}, "outer_momentum"),
        ({"outer_lr": 0}, "outer_lr"),
        ({"density": 0}, "density must be"),
        ({"values": "two"}, "values must be"),
        ({"density": 0.1, "exchange": Dense}, "no effect"),
        ({"total_steps": 0}, "total_steps"),
        ({"exchange": lambda comm: Dense(comm, "float16")}, "in bfloat16"),
    ],
)
def test_wrong_settings(settings, text):
    with pytest.raises(ConfigError, match=text):
        start(**settings)


@pytest.mark.parametrize(("steps", "late"), [(None, False), (640, False), (639, True)])
def test_a_short_run_causes_a_warning(rank, caplog, steps, late):
    start(total_steps=steps)
    warned = ["waits for about 64 steps" in text for text in caplog.messages]
    assert warned == ([True] if late and rank == 0 else [])


def test_unsuitable_models_are_refused():
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ConfigError, match="complex64"):
        PeriodicSync(model.to(torch.complex64), optimizer)


def test_whole_gradients_between_nodes_are_refused(size, monkeypatch):
    comm = dist.group.WORLD.comm
    monkeypatch.setattr(comm, "shape", comm.shape._replace(nodes=2))
    model = DistributedDataParallel(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(ConfigError, match="whole gradients between nodes"):
        PeriodicSync(model, optimizer)


def test_different_settings_on_the_ranks_are_refused(rank):
    with pytest.raises(ConfigError, match="different models or settings"):
        start(local_steps=4 + rank)


def test_errors_during_training(rank):
    model, _, sync = start(local_steps=1)
    with pytest.raises(DataError, match=f"no rank{rank}"):
        sync.load_state_dict({"steps": 0})
    model.layers[-1].requires_grad_(True)
    with pytest.raises(ConfigError, match="frozen"):
        sync.step()
    model.layers[-1].requires_grad_(False)
    if rank == 1:
        nn.init.constant_(model.head.bias, torch.nan)
    sync.step()  # the others learn it when this message arrives
    with pytest.raises(DivergenceError, match="learning rate"):
        sync.step()
