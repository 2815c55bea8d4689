"""compress_gradients: the mean, the bytes, nodes, all that DDP's users do, and checkpoints."""

import copy
import logging
import math
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from few_bits_training import (
    ERROR,
    WIDTH,
    Various,
    assert_near_the_mean,
    compressed,
    gradient,
    loss,
    network,
    sharded,
    train,
)
from regression import equal_on_all_ranks, of_all_ranks, vector
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.comm.network.traffic import Traffic
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.kernels.few_bits import padded
from paropt_hpc.torch import Checkpointer, Muon, MuonAdamW, compress_gradients
from paropt_hpc.torch.compression import auto_bits, streams
from paropt_hpc.torch.hooks import QuantizeState, quantize_hook

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.usefixtures("nodes"),
    pytest.mark.ranks(2, 4),
]


@pytest.mark.parametrize("bits", ERROR)
def test_all_ranks_get_one_gradient_near_the_mean(passes, bits):
    model, state = compressed(bits)
    assert_near_the_mean(model, DistributedDataParallel(network()), bits)
    assert state.bits == bits
    assert state.seconds_waited > 0


@pytest.mark.parametrize("bits", ERROR)
def test_the_bytes_are_those_of_the_name_and_nothing_else_is_sent(monkeypatch, size, bits):
    model, state = compressed(bits, nn.Sequential(nn.Linear(WIDTH, 4000), nn.Linear(4000, 1)))
    for step in range(2):
        gradient(model, step)
    before, counted = state.bytes_sent, []
    monkeypatch.setattr(
        Traffic, "record", lambda _, name, sent, *a, **k: counted.append((name, sent))
    )
    gradient(model, 2)
    monkeypatch.undo()
    assert {name for name, _ in counted} == {"compress_gradients"}
    assert sum(sent for _, sent in counted) == state.bytes_sent - before
    assert state.bytes_sent - before <= 2 * (size - 1) / size * (bits + 0.3) / 8 * len(
        vector(model)
    )


def test_a_bucket_arrives_while_the_backward_pass_goes_on(monkeypatch):
    (model, _), arrived, seen = compressed(), threading.Event(), []
    for step in range(2):
        gradient(model, step)
    average = streams.HostLane.average
    monkeypatch.setattr(
        streams.HostLane, "average", lambda *given: (average(*given), arrived.set())[0]
    )
    model.module[0].weight.register_hook(lambda _: seen.append(arrived.wait(20)))
    gradient(model, 2)
    assert seen == [True]


@pytest.mark.mpi(min_size=3)
def test_ranks_of_a_node_share_the_way_between_nodes(passes, nodes, size):
    """Two nodes: 2 x 2 on four ranks, and 2 + 1 on three."""
    nodes(lambda rank: min(rank // 2, 1))
    dist.new_group([0])  # the ranks are now in different numbers of groups
    model, state = compressed(8)
    assert_near_the_mean(model, DistributedDataParallel(network()), 8)
    entries = sum(padded(one.numel()) for one in model.parameters())
    sent = of_all_ranks(torch.tensor(state.bytes_sent)) / 4 / entries
    assert sent[:2].sum() == pytest.approx(8.125 / 8)
    assert size != 4 or sent.max() < 0.55


@pytest.mark.parametrize("case", ["one node", "tiny", "asked for"])
def test_whole_gradients_are_those_of_ddp(nodes, case):
    make = (lambda: network()[-1:]) if case == "tiny" else network
    if case == "one node":
        nodes(lambda rank: 0)
    model, state = compressed(32 if case == "asked for" else 4, make())
    torch.testing.assert_close(gradient(model, 0), gradient(DistributedDataParallel(make()), 0))
    assert state.bits == 32


@pytest.mark.medium
@pytest.mark.parametrize(
    ("sparse", "options"),
    [
        (True, {"find_unused_parameters": True}),
        (False, {"static_graph": True}),
        (False, {"find_unused_parameters": True, "gradient_as_bucket_view": True}),
        (False, {"find_unused_parameters": True, "skip_all_reduce_unused_params": True}),
        (False, {"find_unused_parameters": True, "bucket_cap_mb": 0.001}),
    ],
)
def test_any_parameters_and_settings_of_ddp(passes, sparse, options):
    model, _ = compressed(4, Various(sparse), **options)
    assert_near_the_mean(
        model, DistributedDataParallel(Various(sparse), find_unused_parameters=True)
    )
    assert model.module.unused.weight.grad is None
    rows = model.module.table.weight.grad.to_dense().any(1)
    assert rows.nonzero().tolist() == [[1]], "padding and unused rows stay zero"


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_models_in_16_bits(passes, dtype):
    assert_near_the_mean(compressed(4, network(dtype))[0], DistributedDataParallel(network(dtype)))


def test_accumulation_sends_once():
    (model, state), exact = compressed(8), DistributedDataParallel(network())
    for one in model, exact:
        with one.no_sync():
            loss(one, 0).backward()
        assert one is exact or state.bytes_sent == 0
        loss(one, 1).backward()
    torch.testing.assert_close(
        model.module[0].weight.grad, exact.module[0].weight.grad, atol=1e-3, rtol=0
    )


def test_uneven_batches_with_join(rank):
    model, _ = compressed()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with model.join():
        train(model, optimizer, range(3 + rank))
    assert equal_on_all_ranks(vector(model))
    model, _ = compressed()
    model.join_hook(divide_by_initial_world_size=False)
    with pytest.raises((ConfigError, RuntimeError), match="leave that option out"):
        gradient(model, 0)


def test_a_copy_of_the_model_is_a_plain_ddp():
    model, _ = compressed()
    gradient(model, 0)
    exact = gradient(DistributedDataParallel(network()), 1)
    torch.testing.assert_close(gradient(copy.deepcopy(model), 1), exact)


def test_two_models_keep_each_other_s_timeout_running():
    (first, *_), (second, *_) = (compressed()[1].averager.lanes for _ in range(2))
    for lane, awaited in (first, True), (second, True), (second, False):
        lane.hurry(awaited)
    assert not first.peers._idle()
    first.hurry(False)
    assert first.peers._idle()


@pytest.mark.mpi(min_size=4)
def test_groups_side_by_side_keep_their_own_states(rank, folder):
    group = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])][rank % 2]
    (model, state), (fresh, loaded) = (compressed(process_group=group) for _ in range(2))
    for step in range(3):
        gradient(model, step)
    dcp.save({"compression": state}, checkpoint_id=folder)
    dcp.load({"compression": loaded}, checkpoint_id=folder)
    assert torch.equal(gradient(fresh, 3), gradient(model, 3))


@pytest.mark.medium
@pytest.mark.parametrize("zero", [False, True])
def test_a_training_with_clipping_reaches_the_loss_of_ddp(zero):
    losses = []
    for model in compressed()[0], DistributedDataParallel(network()):
        params = list(model.parameters())
        optimizer = torch.optim.AdamW(params, 0.003)
        if zero:
            optimizer = ZeroRedundancyOptimizer(params, torch.optim.AdamW, lr=0.003)
        for step in range(40):
            gradient(model, step)
            nn.utils.clip_grad_norm_(params, 1.0)
            optimizer.step()
        assert equal_on_all_ranks(vector(model))
        losses.append(of_all_ranks(loss(model.module, 999).detach()).mean())
    assert losses[0] < 1.2 * losses[1] < 1


@pytest.mark.medium
def test_a_compiled_model():
    model = torch.compile(DistributedDataParallel(network()), backend="aot_eager")
    compress_gradients(model, 4)
    assert_near_the_mean(model, DistributedDataParallel(network()))


@pytest.mark.medium
@pytest.mark.parametrize("factor", [math.nan, math.inf, 1e38])
def test_an_overflow_on_one_rank_reaches_all_and_leaves_no_trace(passes, rank, factor):
    (model, state), exact = compressed(), DistributedDataParallel(network())
    assert_near_the_mean(model, exact)
    assert not gradient(model, 4, 10 * factor if rank == 1 else 1.0).isfinite().all()
    for part in state.state_dict()[f"rank{rank}"][0]["parts"].values():
        assert all(part[name].isfinite().all() for name in ("residual", "square", "owned"))
    assert_near_the_mean(model, exact, steps=range(5, 7))


def test_a_scaler_skips_on_all_ranks(rank):
    (model, _), scaler = compressed(), torch.GradScaler("cpu", 1024)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(4):
        optimizer.zero_grad()
        scaler.scale(loss(model, step) * (math.inf if (step, rank) == (2, 0) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 512
    assert equal_on_all_ranks(vector(model))


@pytest.mark.medium
@pytest.mark.parametrize("way", ["state_dict", "dcp", "Checkpointer"])
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
def test_a_run_continues_to_the_bit(passes, nodes, folder, way, per_node):
    nodes(lambda rank: rank // per_node)
    model, state = compressed(3)
    for step in range(3):
        gradient(model, step)
    saved = state.state_dict()
    dcp.save({"compression": state}, checkpoint_id=folder)
    with pytest.raises(ConfigError, match="give it another keyword"):
        Checkpointer(folder, state, compression=model)
    Checkpointer(Path(folder, "own"), model=model, compression=state).save()
    fresh, loaded = compressed("auto")
    if way == "state_dict":
        loaded.load_state_dict(saved)
    elif way == "dcp":
        dcp.load({"compression": loaded}, checkpoint_id=folder)
    else:
        Checkpointer(Path(folder, "own"), loaded, model=fresh).load()
    for step in range(3, 12):
        assert torch.equal(gradient(fresh, step), gradient(model, step))
    assert (loaded.bits, loaded.bytes_sent) == (3, state.bytes_sent)


def test_a_state_that_only_one_rank_has_is_dropped_by_all():
    model, state = compressed()
    for step in range(3):
        gradient(model, step)
    saved = [state.state_dict()]
    dist.broadcast_object_list(saved)
    model, state = compressed()
    state.load_state_dict(saved[0])
    assert torch.equal(gradient(model, 3), gradient(compressed()[0], 3))


@pytest.mark.mpi(min_size=3)
def test_more_and_fewer_ranks_start_afresh_with_the_same_bits(rank, folder):
    pair = dist.new_group([0, 1])
    if rank < 2:
        model, state = compressed(8, process_group=pair)
        gradient(model, 0)
        dcp.save({"compression": state}, checkpoint_id=f"{folder}/pair", process_group=pair)
    dist.barrier()
    model, state = compressed("auto")
    dcp.load({"compression": state}, checkpoint_id=f"{folder}/pair")
    assert_near_the_mean(model, DistributedDataParallel(network()), 8)
    dcp.save({"compression": state}, checkpoint_id=f"{folder}/all")
    if rank < 2:
        model, state = compressed("auto", process_group=pair)
        dcp.load({"compression": state}, checkpoint_id=f"{folder}/all", process_group=pair)
        assert_near = gradient(model, 0) - gradient(
            DistributedDataParallel(network(), process_group=pair), 0
        )
        assert state.bits == 8
        assert assert_near.abs().max() < 0.01


def test_a_checkpoint_from_before_the_compression_loads(folder):
    Checkpointer(folder, model=DistributedDataParallel(network())).save()
    model, state = compressed()
    Checkpointer(folder, model=model, compression=state).load()
    assert_near_the_mean(model, DistributedDataParallel(network()))


@pytest.mark.medium
@pytest.mark.parametrize(("bandwidth", "bits"), [(1e13, 32), (1e3, 4)])
def test_auto_chooses_by_the_link_and_says_so_once(
    passes, monkeypatch, caplog, rank, bandwidth, bits
):
    measure = auto_bits.time_link
    monkeypatch.setattr(auto_bits, "time_link", lambda *given: (0 * measure(*given)[0], bandwidth))
    model, state = compressed("auto")
    with caplog.at_level(logging.WARNING):
        for step in range(10):
            assert equal_on_all_ranks(gradient(model, step))
    assert state.bits == bits
    lines = [line for line in caplog.messages if f"pin it with bits={bits}" in line]
    assert len(lines) == (rank == 0)
    for words in "would reach a loss", "one machine alone would be faster":
        assert all((words in line) == (bits == 4) for line in lines)
    resumed, loaded = compressed("auto")
    loaded.load_state_dict(state.state_dict())
    torch.testing.assert_close(gradient(resumed, 10), gradient(model, 10))
    assert loaded.bits == bits


@pytest.mark.medium
@pytest.mark.parametrize("bits", [4, "auto"])
def test_the_replicas_of_fsdp2(passes, size, bits):
    model, exact = sharded(size), sharded(size)
    state = compress_gradients(model, bits)
    assert_near_the_mean(model, exact)
    shards = 2 if size == 4 else 1
    assert 0 < state.bytes_sent < 4 * 0.8 * sum(map(torch.numel, model.parameters())) / shards
    for step in range(6):
        gradient(model, step)
    resumed = sharded(size)
    compress_gradients(resumed, bits).load_state_dict(state.state_dict())
    assert torch.equal(gradient(resumed, 7), gradient(model, 7))
    assert equal_on_all_ranks(torch.tensor(state.bits))


def test_mistakes_are_refused_with_a_remedy(rank):
    model = DistributedDataParallel(network())
    for bits in 5, 4.5, "4", None, True:
        with pytest.raises(ConfigError, match=r'bits must be "auto", .*2, 3, 4, 8'):
            compress_gradients(model, bits)
    with pytest.raises(ConfigError, match="disagree on the bits"):
        compress_gradients(model, 4 if rank else 8)
    with pytest.raises(ConfigError, match=r"wrap it first"):
        compress_gradients(model.module)
    frozen = copy.deepcopy(model)
    frozen.module[0].requires_grad_(False)
    with pytest.raises(ConfigError, match="right after it"):
        compress_gradients(frozen)
    state = compress_gradients(model)
    with pytest.raises(ConfigError, match="hook few_bits_hook already"):
        compress_gradients(model)
    with pytest.raises(DataError, match="expected a state of compress_gradients"):
        state.load_state_dict(model.state_dict())


@pytest.mark.parametrize(
    ("values", "bits"), [("float16", 16), ("int8", 8), ("qsgd4", 4), ("two_bit", 2), ("sign", 1)]
)
def test_the_old_hook_sends_no_more_than_its_name_says(size, values, bits):
    model = DistributedDataParallel(nn.Linear(WIDTH, 2000))
    model.register_comm_hook(state := QuantizeState(values, model=model), quantize_hook)
    sent = []
    for _ in range(3):
        model(torch.randn(4, WIDTH)).square().mean().backward()
        sent.append(state._connection.comm.traffic.bytes_sent)
    assert 0 < sent[2] - sent[1] <= 2 * (size - 1) / size * (bits + 0.3) / 8 * len(vector(model))


def with_muon(bits=4, make=lambda model: MuonAdamW(model, 0.01), **options):
    model, state = compressed(bits, **options)
    return model, state, make(model)


@pytest.mark.medium
def test_the_weak_directions_of_muons_matrices_get_less_error(passes):
    def error_after_steps_of(make):
        model, _, optimizer = with_muon(make=make)
        exact = DistributedDataParallel(network())
        train(model, optimizer, range(12))
        gradient(exact, 12), gradient(model, 12)
        assert equal_on_all_ranks(vector(model))
        found, expected = (one.module[4].weight.grad for one in (model, exact))
        weak = torch.linalg.svd(expected).U[:, 8:]
        return (weak.T @ (found - expected)).norm()

    adam = error_after_steps_of(lambda model: torch.optim.AdamW(model.parameters(), 0))
    assert error_after_steps_of(lambda model: MuonAdamW(model, 0)) < 0.5 * adam


def test_only_the_matrices_of_muon_are_whitened_also_if_one_rank_trains_them(rank):
    def on_one_rank(model):
        layer = model.module[2]
        return Muon([layer.weight]) if rank == 1 else torch.optim.SGD([layer.bias])

    hidden = {f"{number}.weight" for number in (0, 2, 4, 6)}
    for make, expected in (MuonAdamW, hidden), (on_one_rank, {"2.weight"}):
        model, state, optimizer = with_muon(make=make)
        for step in range(3):  # accumulated
            loss(model, step).backward()
        train(model, optimizer, range(5))
        assert state.averager.quantizer.whiteners(4).keys() == expected


@pytest.mark.medium
@pytest.mark.parametrize("before", [1, 5])
def test_a_run_with_muon_resumes_to_the_bit(before):
    (model, state, optimizer), others = with_muon(), with_muon()
    train(model, optimizer, range(before))
    for new, old in zip(others, (model, state, optimizer), strict=True):
        new.load_state_dict(copy.deepcopy(old.state_dict()))
    steps = range(before, before + 4)
    assert torch.equal(train(others[0], others[2], steps), train(model, optimizer, steps))


def test_with_muon_a_nan_poisons_no_state_and_a_dead_input_stays_zero(rank):
    layers = network()
    layers.register_forward_pre_hook(lambda _, x: x[0] * (torch.arange(WIDTH) != 3))
    model, _, optimizer = with_muon(model=layers)
    train(model, optimizer, range(4))
    assert gradient(model, 4, math.nan if rank == 1 else 1).isnan().any()
    assert gradient(model, 5).isfinite().all()
    assert not layers[0].weight.grad[:, 3].any()
