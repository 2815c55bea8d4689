"""Run the cases of ``paropt bench`` within a budget of time."""

import importlib.util
import itertools
import os
import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

from paropt_hpc.comm import Communicator, native
from paropt_hpc.comm.launcher import local_device
from paropt_hpc.experiments.bench.cases import Cases, one_thread
from paropt_hpc.experiments.bench.machine import machine
from paropt_hpc.experiments.bench.timing import Row, Timer
from paropt_hpc.kernels import backend, cuda_driver, device

__all__ = ["Measured", "run_bench"]

LENGTHS = (10**5, 10**6, 10**7)
_MAX_REPEATS = 1000
_MIN_TURNS = 5  # one checks, one warms up, and three are timed


@dataclass
class Measured:
    """The times of all cases, where they were measured, and what a reader must know about them."""

    provenance: dict[str, object]
    rows: list[Row]
    notes: list[str]


def run_bench(comm: Communicator, seconds: float) -> Measured:
    """Time all cases in about so many seconds; collective over all ranks of the job."""
    timer = Timer(
        "bench", _MAX_REPEATS, comm.barrier, lambda own: float(comm.gather_scalars(own).max())
    )
    about = machine() | {"ranks": comm.size, "nodes": comm.shape.nodes, "kernels": backend.name()}
    about["command"] = shlex.join(["paropt", *sys.argv[1:]])
    about["mpi"] = native.library() if comm.size > 1 else None
    notes = _notes(comm)
    subjects = Cases(comm, timer, gpu=False).subjects()
    if comm.gather_scalars(device.count()).all():
        number = local_device(comm, device.count())
        device.required().set_device(number)  # unlike device.use, this needs no CuPy
        about["gpu"] = device.devices()[number].name
        subjects += Cases(comm, timer, gpu=True).subjects()
        notes.append(f"GPU: {about['gpu']}. The baselines MPI and NumPy work on the host.")
    else:
        notes.append("GPUs are timed if every rank has one; see paropt info.")
    subjects += _compression_on_gpu(comm, timer, notes)
    with one_thread():
        rows = _ascend(subjects, timer, seconds)
    short = [own[-1][-1].case.rpartition(", ")[0] for own in rows if len(own) < len(LENGTHS)]
    if short:
        notes.append(f"Longer vectors need more --seconds: {'; '.join(short)}.")
    return Measured(about, [row for own in rows for length in own for row in length], notes)


def _compression_on_gpu(
    comm: Communicator, timer: Timer, notes: list[str]
) -> list[Callable[[int], None]]:
    """Check the GPU path of `compress_gradients`, note the outcome, and return its measurement."""
    # PyTorch takes seconds to import, so the driver is asked first.
    if not comm.gather_scalars(cuda_driver.has_gpu()).all():
        return []
    found = None
    if comm.gather_scalars(importlib.util.find_spec("torch") is not None).all():
        from paropt_hpc.experiments.bench import compression_on_gpu
        from paropt_hpc.torch.compression import gpu

        found = gpu.device_of(comm)
    if found is None:
        notes.append("compress_gradients is checked on the GPU if PyTorch is installed with CUDA.")
        return []
    compression = compression_on_gpu.Compression(comm, timer, found)
    notes.append(f"In compress_gradients, {compression.line}.")
    return [compression.measure, compression.measure_top_k] if compression.has_kernels else []


def _ascend(
    subjects: list[Callable[[int], None]], timer: Timer, seconds: float
) -> list[list[list[Row]]]:
    """Return the rows of each subject at each length that fits into the time.

    Short vectors come first, so that a lack of time costs no subject more than its long ones.
    All times are those of the slowest rank, so all ranks decide alike.
    """
    began = time.perf_counter()
    rows: list[list[list[Row]]] = [[] for _ in subjects]
    cases = list(itertools.product(enumerate(LENGTHS), zip(subjects, rows, strict=True)))
    for done, ((stage, n), (subject, own)) in enumerate(cases):
        share = (seconds - timer.slowest(time.perf_counter() - began)) / (len(cases) - done)
        if stage:
            turn = sum(row.min_s for row in own[-1]) * n / LENGTHS[stage - 1]
            if len(own) < stage or _MIN_TURNS * turn > share:
                continue
        timer.budget_s, first = share / 2, len(timer.rows)  # the rest is for inputs and checks
        subject(n)
        own.append(timer.rows[first:])
    return rows


def _notes(comm: Communicator) -> list[str]:
    notes = [
        "Medians of the slowest rank, with one thread. Numbers are float32 entries of a vector; "
        "Top-k and the indices take 1% of them. Indices are in the cache.",
        "Few bits stand beside a plain conversion to bfloat16, which leaves about four times the "
        "bytes; an average is of 4 messages.",
        "Beside the kernel of PeriodicSync, NumPy has less to do: it neither encodes nor decodes.",
    ]
    if comm.size == 1:
        notes.append("All-reduce needs several ranks: mpiexec -n 2 paropt bench.")
    cores = os.cpu_count() or 1
    if os.getloadavg()[0] > cores + 1:
        notes.append("The node is busy, so the times say little; measure on a quiet one.")
    if comm.node_size > cores:
        notes.append("There are more ranks than cores, so the times say little; start fewer ranks.")
    if backend.name() != "native":
        notes.append("These are the slow reference kernels; see paropt info.")
    return notes
