"""The kernels of `compress_gradients` on real tensors; tests/torch/cuda has them on a stand-in."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import top_k_ranks
import torch

from paropt_hpc.exchange.low_rank.reducer import LowRankChunk
from paropt_hpc.kernels import device
from paropt_hpc.kernels.gpu.driver import DriverKernels
from paropt_hpc.kernels.nvrtc import Nvrtc
from paropt_hpc.torch.compression.cuda.check import check_kernels
from paropt_hpc.torch.compression.cuda.launch import KernelPasses
from paropt_hpc.torch.compression.gpu import cuda_version, operations_for

GPU = torch.device("cuda", 0)


@pytest.mark.parametrize("origin", ["_cuda", "NVRTC"])
def test_they_match_the_cpu_from_a_new_thread_and_on_a_side_stream(origin):
    """Autograd launches them so. An installation without `_cuda` compiles them by NVRTC."""
    torch.zeros(1, device=GPU)
    kernels = device.required() if origin == "_cuda" else DriverKernels(Nvrtc(cuda_version(GPU)), 0)

    def check():
        with torch.cuda.stream(torch.cuda.Stream(GPU)):
            check_kernels(KernelPasses(GPU, kernels), GPU)

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(check).exception() is None


class StagedPeer(top_k_ranks.Peer):
    def swap(self, outgoing, incoming):
        if isinstance(incoming[0], np.ndarray):
            return super().swap(outgoing, incoming)
        super().swap([one.cpu() for one in outgoing], staged := [one.cpu() for one in incoming])
        for target, source in zip(incoming, staged, strict=True):
            target.copy_(source)
        return None


@pytest.mark.parametrize("model", ["odd", "many", "vectors", "long"])
def test_a_rank_on_the_gpu_keeps_the_bits_of_ranks_on_the_cpu(monkeypatch, model):
    average = LowRankChunk.average

    def on_the_gpu(self, gradient, step):
        if isinstance(gradient[0], np.ndarray):
            return average(self, gradient, step)
        sent = average(self, [moved := gradient[0].to(GPU)], step)
        gradient[0].copy_(moved)
        return sent

    monkeypatch.setattr(top_k_ranks, "Peer", StagedPeer)
    monkeypatch.setattr(LowRankChunk, "average", on_the_gpu)
    shapes = top_k_ranks.MODELS.get(model, [(4, 4097), (2100, 9), (768, 1030), (3, 64, 65)])
    case, operations = (shapes, 3, np.float32, True), KernelPasses(GPU, device.required())
    found = top_k_ranks.training(*case, device=operations_for(GPU, operations))
    for own, expected in zip(found, top_k_ranks.training(*case), strict=True):
        top_k_ranks.assert_same_bits(own.cpu() if torch.is_tensor(own) else own, expected)
