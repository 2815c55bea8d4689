"""compress_gradients below 2 bits: in DDP, on nodes, on the way of a GPU, and in checkpoints."""

import copy
import functools
import math
import re
import threading

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from few_bits_training import WIDTH, Various, gradient, loss, network, sharded, train
from regression import equal_on_all_ranks, of_all_ranks, vector
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.comm.network.traffic import Traffic
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.low_rank import schedule
from paropt_hpc.kernels.backend import native_module
from paropt_hpc.torch import MuonAdamW, compress_gradients
from paropt_hpc.torch.compression import ddp, streams
from paropt_hpc.torch.compression.plain_torch import TorchOperations

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("nodes")]
each_node_size = pytest.mark.parametrize(
    "per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))]
)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(ddp, "_MIN_MESSAGE", 1)
    monkeypatch.setattr(schedule, "_MIN_DIRECTIONS", 0)  # late entries, as a wide model has


def wide(n=256):
    torch.manual_seed(0)
    layers = [nn.Linear(WIDTH, n), nn.Linear(n, n), nn.Linear(n, n), nn.Linear(n, 1)]
    return nn.Sequential(*layers)


def compressed(bits=1, model=None, start_steps=3, **options):
    wrapped = DistributedDataParallel(wide() if model is None else model, **options)
    return wrapped, compress_gradients(wrapped, bits, start_steps=start_steps)


def assert_follows_the_mean(model, exact, steps=20):
    found, expected = (sum(gradient(one, step) for step in range(steps)) for one in (model, exact))
    assert equal_on_all_ranks(found)
    assert 0 < (found - expected).norm() < 0.15 * expected.norm()


@each_node_size
def test_all_ranks_get_one_gradient_that_follows_the_mean(passes, nodes, per_node):
    nodes(lambda rank: rank // per_node)
    model, state = compressed()
    assert_follows_the_mean(model, DistributedDataParallel(wide()))
    assert state.bits == 1


def test_plain_pytorch_follows_the_kernels(monkeypatch):
    fused, _ = compressed(start_steps=1)
    monkeypatch.setattr(streams, "is_host", lambda device: False)
    plain, _ = compressed(start_steps=1)
    with torch.autocast("cpu"):  # a script may run its backward pass under it
        found, expected = gradient(plain, 0), gradient(fused, 0)
    assert (found - expected).norm() < 0.01 * expected.norm()


@pytest.mark.medium
@pytest.mark.parametrize("bits", [1, 0.5, np.float32(0.25)])
def test_the_bytes_are_those_of_the_name_after_the_start(monkeypatch, said, size, bits):
    (model, state), counted = compressed(bits, wide(512)), []
    monkeypatch.setattr(Traffic, "record", lambda _, name, n, *a, **k: counted.append(n))
    sent = []
    for step in range(5):
        before = state.bytes_sent
        counted.clear()
        gradient(model, step)
        state.averager.settle()
        sent.append(state.bytes_sent - before)
    assert sum(counted) == sent[-1]
    each = of_all_ranks(torch.tensor(sent)).float().mean(0) * 8 / len(vector(model))
    each /= 2 * (size - 1) / size
    assert 1 < each[2] < each[0] < 1.8 if bits == 1 else 2 < each[0] == each[2] < 2.3 + bits
    assert 0.95 * bits < each[3] == each[4] <= bits
    (line,) = said()
    assert all(words in line for words in ("after 3 steps", "more steps", "discards", "masks"))


@pytest.mark.medium
def test_a_model_of_small_parameters_is_told_its_real_bits(said):
    layers = nn.Sequential(*(nn.LayerNorm(WIDTH) for _ in range(40)), nn.Linear(WIDTH, 1))
    assert_follows_the_mean(
        compressed(1, layers)[0], DistributedDataParallel(copy.deepcopy(layers))
    )
    assert len(said("more than bits=1")) == 1


def test_a_part_arrives_while_the_backward_pass_goes_on(monkeypatch):
    (model, _), arrived, seen = compressed(), threading.Event(), []
    for step in range(4):
        gradient(model, step)
    average = streams.HostLane.average
    monkeypatch.setattr(
        streams.HostLane, "average", lambda *given: (average(*given), arrived.set())[0]
    )
    model.module[0].weight.register_hook(lambda _: seen.append(arrived.wait(20)))
    gradient(model, 4)
    assert seen == [True]


@pytest.mark.medium
@pytest.mark.parametrize(
    "options",
    [
        {"static_graph": True},
        {"find_unused_parameters": True, "gradient_as_bucket_view": True},
        {"find_unused_parameters": True, "bucket_cap_mb": 0.001},
    ],
)
def test_any_parameters_and_settings_of_ddp(passes, options):
    model, _ = compressed(1, Various(), **options)
    assert_follows_the_mean(model, DistributedDataParallel(Various(), find_unused_parameters=True))
    assert model.module.unused.weight.grad is None
    assert model.module.table.weight.grad.any(1).nonzero().tolist() == [[1]]


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_models_in_16_bits(passes, dtype):
    model, _ = compressed(1, wide().to(dtype))
    assert_follows_the_mean(model, DistributedDataParallel(wide().to(dtype)))


@pytest.mark.medium
def test_a_transposed_parameter_keeps_its_unused_columns_still(passes):
    layers = wide()
    layers[0].weight = nn.Parameter(layers[0].weight.detach().T.contiguous().T)
    layers[0].weight.register_hook(lambda one: one * (torch.arange(WIDTH) != 7))
    model, _ = compressed(1, layers)
    for step in range(6):
        gradient(model, step)
        assert layers[0].weight.grad.any(0).tolist() == [one != 7 for one in range(WIDTH)]


@pytest.mark.medium
def test_a_training_with_clipping_reaches_the_loss_of_ddp():
    losses = []
    for model in compressed(1, network(), 10)[0], DistributedDataParallel(network()):
        optimizer = torch.optim.AdamW(model.parameters(), 0.003)
        for step in range(80):
            gradient(model, step)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        assert equal_on_all_ranks(vector(model))
        losses.append(of_all_ranks(loss(model.module, 999).detach()).mean())
    assert losses[0] < 1.5 * losses[1] < 0.5


@pytest.mark.medium
def test_a_scaler_skips_on_all_ranks(passes, rank):
    (model, _), scaler = compressed(), torch.GradScaler("cpu", 1024)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(8):
        optimizer.zero_grad()
        scaler.scale(loss(model, step) * (math.inf if (step, rank) == (4, 0) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 512
    assert equal_on_all_ranks(vector(model))


@pytest.mark.medium
@each_node_size
@pytest.mark.parametrize("stop", [2, 5])
@pytest.mark.parametrize("again", [(0.5, {}), ("auto", {}), (0.5, {"bucket_cap_mb": 1})])
def test_a_run_continues_to_the_bit(passes, nodes, folder, per_node, stop, again):
    nodes(lambda rank: rank // per_node)
    model, state = compressed(0.5)
    for step in range(stop):
        gradient(model, step)
    dcp.save({"compression": state}, checkpoint_id=folder)
    fresh, loaded = compressed(again[0], **again[1])
    dcp.load({"compression": loaded}, checkpoint_id=folder)
    for step in range(stop, stop + 3):
        assert torch.equal(gradient(fresh, step), gradient(model, step))
    assert (loaded.bits, loaded.bytes_sent) == (0.5, state.bytes_sent)


@pytest.mark.medium
@pytest.mark.parametrize("case", ["other steps", "other bits", "4 bits"])
def test_a_state_that_does_not_fit_repeats_the_start(said, rank, case):
    model, state = compressed({"other steps": 1, "other bits": 0.5, "4 bits": 4}[case])
    saved = [(gradient(model, step), state.state_dict())[1] for step in range(5)]
    model, state = compressed()
    state.load_state_dict(saved[3 if rank and case == "other steps" else 4])
    assert torch.equal(gradient(model, 5), gradient(compressed()[0], 5))
    assert len(said("afresh") + said("repeated")) == (case != "4 bits")


@pytest.mark.mpi(min_size=3)
def test_fewer_ranks_repeat_the_start(rank):
    pair, (model, state) = dist.new_group([0, 1]), compressed()
    for step in range(5):
        gradient(model, step)
    if rank < 2:
        (model, loaded), (new, _) = (compressed(process_group=pair) for _ in range(2))
        loaded.load_state_dict(state.state_dict())
        assert torch.equal(gradient(model, 5), gradient(new, 5))


@pytest.mark.medium
def test_the_bits_may_change_between_steps(passes, rank):
    (model, state), exact = compressed(4), DistributedDataParallel(wide())
    for bits in 4, 1, 0.5, 8, 1:
        state.bits = bits
        assert_follows_the_mean(model, exact, 12)
        assert ("top_k" in state.state_dict()[f"rank{rank}"][0]) == (bits < 2)


def test_ranks_that_differ_are_told(passes, rank):
    model, state = compressed()
    gradient(model, 0)
    for mean in state.averager.top_k._means.values() if rank == 1 else ():
        for name, array in mean.state().items():
            array *= 1.000001 if "basis" in name else 1
    with pytest.raises(RuntimeError, match="unequal mean gradients"):
        gradient(model, 1)


@pytest.mark.mpi(min_size=3)
def test_the_node_of_a_rank_that_is_told_does_not_wait(nodes, rank):
    nodes(lambda rank: min(rank // 2, 1))
    model, state = compressed(1, nn.Linear(WIDTH, 256), bucket_cap_mb=10)
    gradient(model, 0)
    for mean in state.averager.top_k._means.values():
        mean.state()["0 rows basis"][:] += rank
    if rank in (0, 2):  # they send the only part
        with pytest.raises(RuntimeError, match="unequal mean gradients"):
            gradient(model, 1)
    else:
        assert gradient(model, 1).isnan().all()


class Heads(nn.Module):
    """Each step uses one of them."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.heads = nn.ModuleList(nn.Linear(64, 64, bias=False) for _ in range(6))

    def forward(self, step):
        draws = torch.Generator().manual_seed(dist.get_rank())
        return (self.heads[step % 6].weight * torch.randn(64, 64, generator=draws)).sum()


def of_head(model, step):
    model.zero_grad()
    model(step).backward()
    return model.module.heads[step % 6].weight.grad


@pytest.mark.medium
def test_unused_parameters_get_their_entries_at_the_next_use_also_after_resuming(passes):
    (model, state), (fresh, loaded) = (
        compressed(1, Heads(), find_unused_parameters=True) for _ in range(2)
    )
    exact = of_head(DistributedDataParallel(Heads(), find_unused_parameters=True), 0)
    found = torch.stack([of_head(model, step) for step in range(60)])[24:].mean(0)
    assert (found * exact).sum() / exact.square().sum() == pytest.approx(1, abs=0.03)
    loaded.load_state_dict(state.state_dict())
    for step in range(60, 63):
        assert torch.equal(of_head(fresh, step), of_head(model, step))


@pytest.mark.medium
def test_devices_that_round_differently_are_found_before_the_first_step(monkeypatch, said, rank):
    monkeypatch.setattr(streams, "is_host", lambda device: False)
    if rank == 1:
        monkeypatch.setattr(TorchOperations, "product", lambda _, a, b: a.flip(-1) @ b.flip(-2))
    with pytest.raises(ConfigError, match="bits=1 needs devices that round matrix products alike"):
        compressed()
    model, state = compressed(4)
    with pytest.raises(ConfigError, match="round matrix products alike"):
        state.bits = 0.5
    train(model, MuonAdamW(model, 0.01), range(4))
    assert equal_on_all_ranks(vector(model))
    assert len(said("are not whitened")) == 1


@pytest.mark.medium
@pytest.mark.parametrize("bits", [1, 4])
def test_heterogeneous_hosts_get_bitwise_identical_gradients(request, rank, bits):
    native = native_module()
    request.addfinalizer(functools.partial(native.set_isa, native.isa()))
    request.addfinalizer(functools.partial(torch.set_num_threads, 1))
    native.set_isa(native.isas()[-rank % len(native.isas())])
    torch.set_num_threads(1 + rank % 2)
    model, state = compressed(bits, wide(600))
    optimizer = MuonAdamW(model, 0.0)
    for step in range(6):
        assert equal_on_all_ranks(gradient(model, step))
        if step == 0:
            optimizer.step()
    assert bool(state.averager.quantizer.whiteners(bits)) == (bits == 4)


def test_a_lane_keeps_to_the_threads_of_the_training():
    (lane, *_), native, seen = compressed()[1].averager.lanes, native_module(), []
    lane.start(lambda: native.set_openmp_threads(8))  # as a new thread has on 8 cores
    lane.start(lambda: seen.append(native.openmp_threads()))
    lane.wait()
    assert seen == [1]


@pytest.mark.parametrize("first", [2, 4])
def test_two_bits_with_an_embedding_get_a_warning(said, first):
    gradient(compressed(2)[0], 0)
    model, state = compressed(first, Various(), find_unused_parameters=True)
    assert len(said("rows of an embedding")) == (first == 2)
    state.bits = 2
    gradient(model, 0)
    assert len(said("rows of an embedding")) == 1


def test_muon_is_told_the_better_choice(said):
    model, _ = compressed()
    train(model, MuonAdamW(model, 0.01), range(3))
    assert len(said("bits=4 needs")) == 1


@pytest.mark.parametrize("bits", [1, 4])
def test_whole_numbers_may_be_floats(bits):
    (model, state), (same, expected) = (
        compressed(float(bits), start_steps=2.0),
        compressed(bits, start_steps=2),
    )
    for step in range(3):
        assert torch.equal(gradient(model, step), gradient(same, step))
    seconds = re.compile(r"\d\.\d{9,}(e-\d+)?")
    assert seconds.sub("", repr(state.state_dict())) == seconds.sub("", repr(expected.state_dict()))
    state.bits = np.float32(8)
    assert repr(state.bits) == "8"


def test_what_cannot_work_is_refused(rank, size):
    with pytest.raises(ConfigError, match="FSDP2 need at least 2 bits, got bits=1"):
        compress_gradients(sharded(size), 1)
    state = compress_gradients(sharded(size), 4)
    with pytest.raises(ConfigError, match="FSDP2 need at least 2 bits"):
        state.bits = 0.5
    for bits in 0, 0.3, 1.5, 4.5, True, "1", math.nan:
        with pytest.raises(ConfigError, match=r"0\.25, 0\.5, 1, 2"):
            compressed(bits)
    for steps in -1, 2.5, True, "2", math.nan, None:
        with pytest.raises(ConfigError, match="start_steps must be a whole number"):
            compressed(start_steps=steps)
    with pytest.raises(ConfigError, match="start_steps"):
        compressed(start_steps=rank)
