"""What `paropt bench` prints for a fake GPU whose work takes known times."""

import itertools
from contextlib import ExitStack

import fake_gpu
import numpy as np
import pytest
from fake_clock import known_times
from mpi4py import MPI

from paropt_hpc.averaging import selftest_methods
from paropt_hpc.bench import kernel_cases, timing
from paropt_hpc.bench.methods_on_gpu import Averagers
from paropt_hpc.bench.output import text_of
from paropt_hpc.bench.run import Measured
from paropt_hpc.bench.terminal_output import summary_of
from paropt_hpc.kernels import device

pytestmark = [pytest.mark.ranks(2, only=True), pytest.mark.medium, pytest.mark.timeout(900)]

MACHINE = dict.fromkeys(["ranks", "nodes", "cores", "processor", "numpy", "mpi", "threads"], 1)


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, timing)


@pytest.fixture
def cuda(monkeypatch):
    return fake_gpu.install(monkeypatch).fake


@pytest.fixture
def timer(comm):
    return timing.Timer("bench", 3, slowest=lambda own: float(comm.gather_scalars(own).max()))


def printed(timer, form):
    text = form(Measured(MACHINE, timer.rows, []))
    return [" ".join(line.replace("|", " ").split()) for line in text.splitlines()]


def varying(seconds):
    """Yield the times of a warm-up and of three calls with this median."""
    return itertools.cycle([50 * seconds, 4 * seconds, 0.9 * seconds, seconds])


@pytest.mark.usefixtures("cuda")
def test_the_averagers_have_the_milliseconds_of_their_largest_size(
    comm, world, clock, timer, monkeypatch
):
    started, share = selftest_methods.Method.started, (1 + comm.rank) / 2
    ours, theirs = varying(share * 25e-9), varying(share * 100e-9)  # for each byte

    def slow_averager(method, comm, x):
        return clock.slowed(started(method, comm, x), lambda x, out: next(ours) * x.nbytes)

    class Library(MPI.Intracomm):
        Allreduce = clock.slowed(MPI.Intracomm.Allreduce, lambda *x: next(theirs) * x[2].nbytes)

    monkeypatch.setattr(selftest_methods.Method, "started", slow_averager)
    monkeypatch.setattr(MPI, "COMM_WORLD", Library(world))
    clock.slow_down(np, "copyto", 1)  # which rewrites the inputs
    with ExitStack() as stack:
        (measure,) = Averagers(comm, timer, stack, [], cupy=False).subjects(["allreduce"])
        for entries in 8192, 16_384:
            measure(entries)
    screen, file = printed(timer, summary_of), printed(timer, text_of)
    assert "Averager on GPUs, ms size PAROPT_NCCL=0 MPI" in screen
    assert "dense mean 64 KiB 1.638 6.554" in screen
    assert "32,768 819.2 0.0400 3,276.8 0.0100 4.00" in file


def test_a_kernel_lasts_until_the_gpu_is_done_but_the_flush_does_not_count(
    comm, clock, cuda, timer, monkeypatch
):
    queued = []

    def enqueue(owner, name, seconds):
        """Let a call return at once, and leave its time to the next synchronization."""
        clock.slow_down(
            owner,
            name,
            lambda *_, waits=False, **__: (not waits and queued.append(next(seconds))) or 0,
        )

    # A check comes first.
    enqueue(kernel_cases.topk, "select", itertools.chain([0], varying(20e-6)))
    enqueue(cuda, "copy", varying(5e-6))
    enqueue(device, "clear", itertools.repeat(1))
    clock.slow_down(cuda.Context, "wait", lambda _: sum(queued.pop() for _ in queued[:]))
    clock.slow_down(np, "argpartition", varying(400e-6))
    clock.slow_down(np, "flatnonzero", varying(160e-6))
    kernel_cases.Cases(comm, timer, gpu=True, flush_bytes=64).subjects()[0](100_000)
    screen = printed(timer, summary_of)
    assert "GPU Top-k: select 0.400 20.0 80.0 NumPy partition 2.50 8.00" in screen
