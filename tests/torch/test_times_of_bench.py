"""What `paropt bench` prints for the passes of compress_gradients, if they take known times."""

import torch
from fake_clock import known_times

from paropt_hpc.bench import compression_on_gpu, timing
from paropt_hpc.bench.run import Measured
from paropt_hpc.bench.terminal_output import summary_of
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.torch.compression import auto_bits
from paropt_hpc.torch.compression.plain_torch import TorchPasses

MACHINE = dict.fromkeys(["ranks", "nodes", "cores", "processor", "numpy", "mpi", "threads"], 1)


def test_the_passes_are_timed_by_the_clock_of_their_device(monkeypatch):
    clock = known_times(monkeypatch, auto_bits)
    known_times(monkeypatch, timing)  # the host only enqueues the work, in no time
    ours, timer = TorchPasses(cpu := torch.device("cpu")), timing.Timer("bench", repeats=3)
    monkeypatch.setattr(compression_on_gpu.gpu, "passes_for", lambda *_: (ours, ""))

    def step(passes, gradient):
        microseconds = (900, 80, 9, 16) if passes is ours else (900, 100, 700, 64)
        return clock.slowed(int, [one / 1e6 for one in microseconds])

    monkeypatch.setattr(compression_on_gpu, "_top_k", step)
    compression_on_gpu.Compression(SerialCommunicator(), timer, cpu).measure_top_k(40_000)
    screen = " ".join(summary_of(Measured(MACHINE, timer.rows, [])).replace("|", " ").split())
    assert "GPU low-rank plus Top-k: 1 bit 0.160 10.0 plain PyTorch 1.60 6.25" in screen
