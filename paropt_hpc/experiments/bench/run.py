"""Run the cases of ``paropt bench`` within a budget of time."""

import os
import shlex
import sys
from collections.abc import Callable
from dataclasses import dataclass

from paropt_hpc.comm import Communicator, native
from paropt_hpc.comm.launcher import local_device
from paropt_hpc.experiments.bench.cases import Cases, one_thread
from paropt_hpc.experiments.bench.machine import machine
from paropt_hpc.experiments.bench.timing import Row, Timer
from paropt_hpc.kernels import backend, device

__all__ = ["Measured", "run_bench"]

LENGTHS = (10**5, 10**6, 10**7)
_MAX_REPEATS = 1000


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
        notes.append(f"GPU: {about['gpu']}. The baselines of its rows work on the host.")
    else:
        notes.append("GPUs are timed if every rank has one; see paropt info.")
    timer.budget_s = seconds / (len(subjects) * len(LENGTHS))
    with one_thread():
        for subject in subjects:
            notes += _ascend(subject, timer)
    return Measured(about, timer.rows, notes)


def _ascend(subject: Callable[[int], None], timer: Timer) -> list[str]:
    """Time ever longer vectors; return a note if one turn of the next would exceed its budget."""
    for n, longer in zip(LENGTHS, [*LENGTHS[1:], 0], strict=True):
        first = len(timer.rows)
        subject(n)
        # These are the times of the slowest rank, so all ranks decide alike.
        if sum(row.min_s for row in timer.rows[first:]) * longer / n > timer.budget_s:
            return [f"After {timer.rows[-1].case}, longer vectors need more --seconds."]
    return []


def _notes(comm: Communicator) -> list[str]:
    notes = [
        "Medians of the slowest rank, with one thread. Numbers are float32 entries of a vector; "
        "Top-k and the indices take 1% of them. Indices are in the cache."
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
