"""The ranks of test_few_bits_on_a_gpu.py. Arguments: tests/, the driver, a check, its arguments."""

import functools
import gc
import importlib.util
import logging
import os
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

sys.path.extend(str(Path(sys.argv[1], one)) for one in ("fake", "cuda/emulation"))

import emulated_gpu
import tracked_streams
from few_bits_training import WIDTH, gradient, network, sharded
from stand_in_driver import FAULTS

from paropt_hpc.bench import output, run
from paropt_hpc.errors import ConfigError, ParoptError
from paropt_hpc.exchange.low_rank import schedule
from paropt_hpc.torch import compress_gradients
from paropt_hpc.torch.compression import auto_bits, ddp, gpu, hsdp
from paropt_hpc.torch.compression import streams as lanes
from paropt_hpc.torch.connection import connect


class Listener(logging.Handler):
    def emit(self, record):
        lines.append(record.getMessage())


class WithScalar(nn.Module):
    """Its first part has fewer rows than there are owners, as CLIP's has."""

    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.temperature, self.layers = nn.Parameter(torch.ones((), dtype=dtype)), network(dtype)
        self.layers.insert(0, nn.Linear(WIDTH, WIDTH, bias=False, dtype=dtype))

    def forward(self, x):
        return self.layers(x * self.temperature)


def in_ddp(dtype=torch.float32):
    return DistributedDataParallel(WithScalar(dtype), bucket_cap_mb=0.001)


def gradients(make, bits, *, on_host=False):
    """Return the gradients of three steps, the last one far smaller, and the state."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lanes, "is_host", lambda device: on_host)
        model = make()
        if on_host:
            patch.setattr(streams, "join_after_backward", lambda *_: None)
        state = compress_gradients(model, bits, start_steps=2)
        found, waits = [gradient(model, 0)], streams.waits
        found += gradient(model, 1), gradient(model, 2, 0.01)
    assert streams.waits == waits
    return torch.stack(found), state


def said(*words):
    """Assert that rank 0 has printed one line since the last call, and that it has these words."""
    assert len(lines) == (rank == 0), lines
    assert all(word in line for word in words for line in lines), lines
    lines.clear()


def results(origin="compiled by NVRTC 13"):
    """The kernels give the bits of those on the host, on the lane's stream, without a wait."""
    for bits, dtype in (4, "float32"), (2, "bfloat16"), (3, "float16"), (8, "float32"):
        make = functools.partial(in_ddp, getattr(torch, dtype))
        found, state = gradients(make, bits)
        said("our CUDA kernels encode", origin, "PAROPT_CUDA_KERNELS=0")
        assert torch.equal(found, gradients(make, bits, on_host=True)[0]), (bits, dtype)
        assert min(part.entries for part in state.averager.chunks) == 256
        if "NVRTC" in origin:
            stream = state.averager.lanes[0]._stream
            assert (driver["stream"].value, stream.priority) == (stream.cuda_stream, -1)
    with pytest.MonkeyPatch.context() as patch, streams:
        patch.setattr(gpu.TorchOperations, "fingerprint", lambda *_: rank)  # unlike GPUs
        patch.setattr(schedule, "_MIN_DIRECTIONS", 0)
        found = gradients(in_ddp, 1)[0]
        assert torch.equal(found, gradients(in_ddp, 1, on_host=True)[0])
        gc.collect()
    assert not streams.faults, streams.faults[0]
    assert driver.library.stand_in_contexts() == 0
    hsdp.MAX_ENTRIES = 5000
    make = functools.partial(sharded, dist.get_world_size())
    found, state = gradients(make, 4)
    assert torch.equal(found, gradients(make, 4, on_host=True)[0])
    assert max(part.entries for part in state.averager.chunks) <= 5000 + 256
    lines.clear()


def work(per_node=1):
    """Count the launches of each part, and the bytes for each parameter."""
    real, average, counted = lanes.Nodes.__init__, lanes.DeviceLane.average, []

    def place(self, comm):
        first = rank - rank % per_node
        comm.node_ranks = tuple(range(first, min(first + per_node, comm.size)))
        real(self, comm)

    def counting(*arguments):
        before = driver["launches"].value, driver["bytes"].value
        with emulated_gpu.Work() as mode:
            sent = average(*arguments)
        launches, nbytes = driver["launches"].value - before[0], driver["bytes"].value - before[1]
        counted.append((launches + mode.launches, nbytes + mode.nbytes))
        return sent

    lanes.Nodes.__init__, lanes.DeviceLane.average = place, counting
    ddp._MIN_ENTRIES = 1 << 20  # one part, whose pieces must be joined
    for bits in 4, 2:
        layers = [nn.Linear(WIDTH, 250), nn.Linear(250, 250), nn.Linear(250, 1)]  # all are padded
        model = DistributedDataParallel(nn.Sequential(*layers))
        compress_gradients(model, bits)
        for step in range(3):
            counted.clear()
            entries = len(gradient(model, step))
        launches, nbytes = max(one[0] for one in counted), sum(one[1] for one in counted) / entries
        print(f"rank {rank}, {bits} bits: {launches} launches, {nbytes:.1f} bytes", flush=True)
        assert 2 < launches <= 12
        assert 10 < nbytes <= 40
    lines.clear()


def auto():
    """Its line has the time of the GPU's events, not of the host."""
    tracked_streams.Event.pace, seen, explain = 1e6, [], auto_bits.explanation
    auto_bits.explanation = lambda costs, *rest, **more: explain(seen.append(costs) or costs, *rest)
    model = in_ddp()
    compress_gradients(model)
    lines.clear()
    for step in range(9):
        gradient(model, step)
    said("pin it with")
    assert min(seen[0].compute, seen[0].window, seen[0].passes) > 10


def everything():
    results()
    work()
    auto()


def faults():
    """A fault on one rank makes all use plain PyTorch, with one line."""
    expected = gradients(in_ddp, 4, on_host=True)[0]

    def falls_back(*words):
        gpu.checked_kernels.cache_clear()
        found, state = gradients(in_ddp, 4)
        said("plain PyTorch encodes", *words)
        assert not isinstance(*state.averager.quantizer.codecs.values(), gpu.KernelPasses)
        assert not isinstance(state.averager.top_k.ops, gpu.KernelOperations)
        assert torch.equal(found, expected)

    for fault, words in enumerate(("cuModuleLoadData", "cuLaunchKernel"), 1):
        driver["fault"].value = fault * (rank == 1)
        falls_back("on rank 1", words)
    driver["fault"].value = 0
    for kernel, words in ("decode", "decode differs"), ("write_mean", "Top-k differs"):
        with pytest.MonkeyPatch.context() as patch:
            if rank == 1:
                emulated_gpu.damage(patch, kernel, "add.rn.f32", "sub.rn.f32")
            falls_back("on rank 1", words)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(emulated_gpu, "CUDA", 1)
        falls_back("libnvrtc.so.1")
        patch.setenv("PAROPT_CUDA_KERNELS", "1" if rank else "0")
        falls_back("PAROPT_CUDA_KERNELS is 0")
        patch.setenv("PAROPT_CUDA_KERNELS", "off")
        with pytest.raises(ConfigError, match="must be 0 or 1, got 'off'"):
            gradients(in_ddp, 4)
    model = in_ddp()
    compress_gradients(model, 4)
    driver["fault"].value = FAULTS.index("refuses launch")
    with pytest.raises(RuntimeError, match="PAROPT_CUDA_KERNELS=0 switches them off"):
        gradient(model, 0)
    gpu.checked_kernels.cache_clear()
    driver["fault"].value = FAULTS.index("breaks context") * (rank == 1)
    with pytest.raises(ParoptError, match="start again with PAROPT_CUDA_KERNELS=0"):
        gradients(in_ddp, 4)


def built(path):
    """Where `_cuda` is built, NVRTC is not needed."""
    os.environ["EMULATED_UNIFIED_MEMORY"], emulated_gpu.CUDA = "1", 1
    spec = importlib.util.spec_from_file_location("_cuda", path)
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    gpu.cuda_module = lambda: module
    results("built with the package")


def bench():
    """`paropt bench` says which path runs, and times the kernels if they are right."""
    comm = connect().comm
    gpu.device_of, run.LENGTHS = lambda comm: torch.device("cpu"), (3000,)
    run.Cases.subjects, run._MAX_REPEATS = lambda self: [], 3
    run.Sweeps.subjects = run.Cases.subjects
    run.METHODS = {}  # gossip needs MPI, and these ranks have only gloo
    run.native.library = lambda: None
    measured = run.run_bench(comm, 1)
    assert "our CUDA kernels encode the gradients" in output.text_of(measured)
    assert [(row.case, row.candidate) for row in measured.rows] == [
        *(("GPU compress_gradients, 3,072", name) for name in ("4 bits", "plain PyTorch")),
        *(("GPU low-rank plus Top-k, 2,916", name) for name in ("1 bit", "plain PyTorch")),
    ]
    emulated_gpu.damage(pytest.MonkeyPatch(), "decode_kernel<8", "add.rn.f32", "sub.rn.f32")
    measured = run.run_bench(comm, 1)
    assert not measured.rows
    assert any("decode differs from plain PyTorch at 8 bits" in note for note in measured.notes)


def nodes_of_two():
    work(2)


(driver, streams), lines = emulated_gpu.install(pytest.MonkeyPatch(), sys.argv[2]), []
logging.getLogger("paropt_hpc.torch.compression").addHandler(Listener())
ddp._MIN_ENTRIES = ddp._MIN_RANGE = 256
torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = dist.get_rank()
globals()[sys.argv[3]](*sys.argv[4:])
dist.destroy_process_group()
