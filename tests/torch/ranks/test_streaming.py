"""The default of PeriodicSync: its rule, dtypes, the path for devices, shards and bytes."""

import time

import pytest
import torch
import torch.distributed as dist
from regression import Run, equal_on_all_ranks, error, network, of_all_ranks, vector
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import Dense
from paropt_hpc.kernels import block_sync
from paropt_hpc.torch import MuonAdamW
from paropt_hpc.torch.periodic_sync import kernel_calls, settings

DTYPES = [torch.float32, torch.bfloat16, torch.float16]


@pytest.fixture(params=["to all", "through owners"])
def route(request, monkeypatch):
    if request.param == "through owners":
        monkeypatch.setattr(settings, "_MAX_DIRECT", 1)


def default_rate(size):
    return 1 if size < 4 else 1.4 if size == 4 else 1.5


def by_hand(*tensors, **options):
    return Run(nn.ParameterList(tensors), **options)


def nudge(run, seed):
    generator = torch.Generator().manual_seed(100 * seed + dist.get_rank())
    for param in run.model.parameters():
        param.detach().add_(
            torch.randn(param.shape, generator=generator).to(param.dtype), alpha=0.1
        )


def test_a_part_arrives_one_step_later_and_that_step_is_kept(size):
    run = by_hand(torch.zeros(4, 4096), values="float32")
    weights, rate = run.model[0].detach(), default_rate(size)
    common, residual, start = torch.zeros(3, 4, 4096)
    under_way = None
    for step in range(10):
        nudge(run, step)
        expected = weights.clone()
        if under_way:
            part, mean = under_way
            common[part] -= rate * mean
            anchor = common[part] - rate * residual[part] / size
            expected[part] += anchor - start[part]
            start[part] = anchor
        part = step % 4
        residual[part] += start[part] - expected[part]
        start[part] = expected[part]
        sent = residual[part] * (residual[part].abs() >= residual[part].abs().topk(256).values[-1])
        residual[part] -= sent
        under_way = part, of_all_ranks(sent).mean(0)
        run.sync.step()
        torch.testing.assert_close(weights, expected)


def test_a_step_does_not_wait_for_its_own_message(rank):
    run = Run()
    if rank == 0:
        run.train(1)
    dist.barrier()
    if rank != 0:
        run.train(1)
    assert equal_on_all_ranks(run.result())


@pytest.mark.medium
def test_results_do_not_depend_on_timing(route, rank, size):
    late = Run()
    for step in range(9):
        time.sleep(0.01 * (step % size == rank))
        late.train(step, step + 1)
    assert torch.equal(vector(late.model), vector(Run().train(9).model))


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_every_change_arrives(route, dtype, size):
    run = by_hand(*(torch.zeros(shape, dtype=dtype) for shape in [(9000,), (), (0, 3), (70, 71)]))
    total = 0
    for step in range(11):
        before = vector(run.model)
        nudge(run, step)
        total += vector(run.model) - before
        run.sync.local_steps = 4 if step < 6 else 3
        run.sync.step()
    assert equal_on_all_ranks(run.result())
    torch.testing.assert_close(
        run.result(flush=True), default_rate(size) * of_all_ranks(total).mean(0), atol=2e-4, rtol=0
    )


@pytest.mark.medium
@pytest.mark.parametrize(
    "options", [{}, {"values": "qsgd4", "density": 0.3, "outer_momentum": 0.6}]
)
def test_plain_operations_give_the_bits_of_the_kernel(route, options, monkeypatch):
    results = []
    for fused in (True, False):
        monkeypatch.setattr(kernel_calls, "is_fused", lambda _, fused=fused: fused)
        run = by_hand(
            *(torch.ones(n, dtype=dtype) for dtype in DTYPES for n in (3, 9001)), **options
        )
        for step in range(10):
            nudge(run, step)
            run.sync.step()
        results.append(torch.cat([vector(run.model), run.result()]))
    assert torch.equal(*results)


@pytest.mark.parametrize("dtype", DTYPES[:2])
def test_weights_may_begin_at_any_byte_of_a_file(rank, dtype, monkeypatch):
    results, addresses, select = [], set(), block_sync.select

    def watched(arrays, *others):
        addresses.add(arrays.params.ctypes.data)
        return select(arrays, *others)

    monkeypatch.setattr(block_sync, "select", watched)
    for offset in (0, 1):
        weights = torch.frombuffer(bytearray(40_000), dtype=dtype, count=9000, offset=offset)
        run = by_hand(weights.copy_(torch.full_like(weights, rank)))
        for step in range(6):
            nudge(run, step)
            run.sync.step()
        results.append(run.result())
        assert weights.data_ptr() in addresses  # not a copy
    assert torch.equal(*results)


def test_the_memory_format_does_not_matter():
    results = []
    for layout in (torch.contiguous_format, torch.channels_last):
        run = by_hand(torch.zeros(40, 40, 3, 3).contiguous(memory_format=layout))
        for step in range(6):
            nudge(run, step)
            run.sync.step()
        results.append(run.result())
    assert torch.equal(*results)


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"exchange": Dense}])
@pytest.mark.parametrize("dtype", DTYPES[1:])
def test_changes_below_one_step_of_the_dtype_add_up(rank, size, dtype, options):
    run = by_hand(torch.ones(5000, dtype=dtype), outer_lr=1, **options)
    unit = torch.finfo(dtype).eps
    for step in range(4 * 5 * size):
        if rank == 0 and step % 4 == 0:  # the mean is at most half a step, and would round to 0
            run.model[0].detach().add_(unit)
        run.sync.step()
    assert (run.result() == 1 + 5 * unit).all()


@pytest.mark.medium
@pytest.mark.parametrize("dtype", DTYPES[:2])
def test_it_learns(route, dtype):
    run = Run(network().to(dtype)).train(160)
    run.result()
    assert error(run.model, -1, 500) < 0.05  # 2 at the start


def test_the_bytes_of_a_round(size):
    run = by_hand(torch.zeros(8, 4096))
    traffic = run.sync._group.peers.traffic
    before = traffic.bytes_sent
    for _ in range(4):
        run.sync.step()
    run.sync.state_dict()  # waits for the last message
    assert run.sync.bytes_sent == traffic.bytes_sent - before == (size - 1) * (8 * 260 + 4 * 48)


def test_only_what_differs_travels_and_in_one_packet(rank, monkeypatch):
    packets, broadcast = [], Communicator.broadcast

    def counted(comm, buffer, root=0):
        packets.append(buffer.nbytes)
        broadcast(comm, buffer, root)

    monkeypatch.setattr(Communicator, "broadcast", counted)
    model = network().extend(nn.BatchNorm1d(2) for _ in range(10))
    model[2].requires_grad_(False)
    model[0] = network(rank)[0]
    run = Run(model).train(9)
    assert packets == [vector(model[0]).nbytes]
    run.result()
    assert len(packets) == 2
    assert all(equal_on_all_ranks(buffer) for buffer in model.buffers())


def two_by_two(shard, build, **options):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "node"))["node"]
    model = build()
    model = (
        fully_shard(model, mesh=mesh)
        if shard
        else DistributedDataParallel(model, process_group=mesh.get_group())
    )
    return Run(model, **options)


def whole(run):
    run.sync.synchronize()
    return torch.cat([param.full_tensor().detach().flatten() for param in run.model.parameters()])


def in_whole_blocks():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 4096, bias=False), nn.ReLU(), nn.Linear(4096, 2, bias=False))


def in_uneven_shards():
    return network(width=101).append(nn.PReLU())


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize(
    ("build", "options"),
    [
        (in_whole_blocks, {}),
        (in_uneven_shards, {"density": 1, "values": "float32"}),
        (in_uneven_shards, {"exchange": Dense}),
    ],
)
def test_shards_train_as_the_whole_model(build, options, folder):
    sharded, plain, resumed = (two_by_two(shard, build, **options) for shard in (True, False, True))
    sharded.train(6).sync.save(folder)
    with torch.no_grad():
        error(sharded.model, 0)  # leaves the model unsharded
    resumed.sync.load(folder)
    expected = plain.train(11).result()
    assert torch.equal(whole(sharded.train(6, 11)), expected)
    assert torch.equal(whole(resumed.train(6, 11)), expected)


@pytest.mark.mpi(min_size=4)
def test_shards_with_muon_resume_on_one_node(folder):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "node"))["node"]
    models = [fully_shard(in_uneven_shards(), mesh=mesh) for _ in range(2)]
    both = Run(models[0], MuonAdamW(models[0])).train(6)
    both.sync.save(folder)
    one = Run(models[1], MuonAdamW(models[1]), group=mesh.get_group())
    one.sync.load(folder)
    torch.testing.assert_close(whole(one), whole(both), atol=1e-4, rtol=0)
