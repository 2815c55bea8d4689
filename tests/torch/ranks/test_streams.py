"""On a device, memory belongs to the stream that uses it, and "auto" times all streams."""

import gc

import pytest
import torch
import tracked_streams
from few_bits_training import WIDTH, gradient, network, sharded, train
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.exchange.low_rank import schedule
from paropt_hpc.exchange.low_rank.codec import Codec
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.torch import MuonAdamW, PeriodicSync, compress_gradients
from paropt_hpc.torch.block_topk_codec import blocks
from paropt_hpc.torch.compression import auto_bits
from paropt_hpc.torch.compression import streams as lanes
from paropt_hpc.torch.hooks import TopKState, topk_hook
from paropt_hpc.torch.periodic_sync import kernel_calls

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.usefixtures("nodes")]


@pytest.fixture
def streams(monkeypatch):
    monkeypatch.setattr(schedule, "_MIN_DIRECTIONS", 0)  # late entries outlast the backward pass
    return tracked_streams.install(monkeypatch)


def faults_of(streams, work, *arguments):
    with streams:
        work(*arguments)
        gc.collect()
    print(*streams.faults[:1])
    return streams.faults


def compressed(bits, model=None, make_optimizer=None):
    """Train, resume, change the bits and back, and drop the model."""
    model = model or DistributedDataParallel(network(), find_unused_parameters=True)
    state = compress_gradients(model, bits, start_steps=1)
    optimizer = (make_optimizer or (lambda one: torch.optim.SGD(one.parameters())))(model)
    for step in range(11 if bits == "auto" else 6):
        gradient(model, step)
        optimizer.step()
        if step == 1:
            state.load_state_dict(state.state_dict())
        if step in (2, 3) and bits != "auto":
            state.bits = 8 if step == 2 else bits


def with_hook():
    model = DistributedDataParallel(network())
    model.register_comm_hook(TopKState(0.1), topk_hook)
    train(model, torch.optim.SGD(model.parameters()), range(3))


def periodic():
    optimizer = torch.optim.SGD((model := network()).parameters())
    sync = PeriodicSync(model, optimizer)
    for step in range(3):
        train(model, optimizer, [step])
        sync.step()
    sync.synchronize()


@pytest.mark.medium
@pytest.mark.parametrize(
    "bits", [1, 2, *(pytest.param(one, marks=pytest.mark.medium) for one in (0.25, 4, "auto"))]
)
def test_the_memory_of_ddp(streams, nodes, size, bits):
    nodes(lambda rank: rank // (2 if size > 2 else 1))
    assert not faults_of(streams, compressed, bits)


@pytest.mark.medium
def test_the_memory_of_other_methods(streams, monkeypatch, size):
    monkeypatch.setattr(kernel_calls, "is_fused", lambda state: False)
    assert not faults_of(streams, compressed, 4, None, lambda model: MuonAdamW(model, 0.01))
    assert not faults_of(streams, lambda: compressed(2, sharded(size)))
    assert not faults_of(streams, with_hook)
    assert not faults_of(streams, periodic)


def test_streams_share_no_cached_tensors(streams):
    def encode_on_two():
        for _ in range(2):
            with streams.stream(streams.Stream()):
                blocks.encode(
                    torch.ones(99), (blocks.Span(0, 99, 0, 0),), Code(9, ValueType.SIGN), 0
                )

    assert not faults_of(streams, encode_on_two)


@pytest.mark.medium
def test_a_state_of_the_wrong_stream_is_found(streams, monkeypatch):
    create = Codec.__init__

    def on_the_main_stream(*arguments, **options):
        with streams.stream(streams.main):
            create(*arguments, **options)

    monkeypatch.setattr(Codec, "__init__", on_the_main_stream)
    assert "freed while another stream uses it" in "".join(faults_of(streams, compressed, 1))


def test_a_use_without_waiting_is_found(streams):
    def use():
        tensor = torch.ones(3)
        with streams.stream(streams.Stream()):
            tensor += 1

    assert "used before its allocation" in faults_of(streams, use)[0]


@pytest.mark.medium
@pytest.mark.parametrize("is_sharded", [False, True])
def test_auto_finds_the_computation_beside_the_exchange(streams, monkeypatch, size, is_sharded):
    """In virtual time a layer computes for 30 ms, and a message takes 7."""
    swap, found = lanes.GroupPeers.swap, []
    monkeypatch.setattr(streams.Event, "pace", 0)
    monkeypatch.setattr(
        lanes.GroupPeers, "swap", lambda *all: (streams.current.work(7), swap(*all))
    )
    monkeypatch.setattr(auto_bits, "time_link", lambda *_: (0, 1e6))
    monkeypatch.setattr(auto_bits, "explanation", lambda costs, *_, **__: found.append(costs) or "")
    monkeypatch.delattr(Codec, "project")  # nothing of Top-k runs for a hint
    model = nn.Sequential(*map(nn.Linear, (WIDTH, 256, 128, 128), (256, 128, 128, 1)))
    mesh = init_device_mesh("cpu", (size, 1), mesh_dim_names=("r", "s"))
    for layer in model:
        layer.register_full_backward_pre_hook(lambda *_: streams.main.work(30) and None)
    for module in [*model, model] if is_sharded else ():
        fully_shard(module, mesh=mesh)
    model = model if is_sharded else DistributedDataParallel(model)
    compress_gradients(model)
    for step in range(8):
        gradient(model, step)
    assert found[0].compute == pytest.approx(0.12)
    assert min(found[0].steps) == 2
