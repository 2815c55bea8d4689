"""The threads that work for the collectives: OpenMP's team, and those in the background.

The package treats these variables so:

- ``OMP_NUM_THREADS``: Threads per rank. The ``paropt`` command sets it, because otherwise every
  rank would start a thread on every core. Ranks that share a socket or a cpuset divide its cores,
  as do the workers of ``torchrun``; they also divide a container's CPU quota, and under ``srun`` a
  rank gets at most ``--cpus-per-task``. If it is unset, the kernels and the PyTorch backend
  ``"paropt"`` limit their threads likewise. ``paropt run`` sets it to the CPUs of a task, unless it
  is set. The files of ``slurm/`` replace an inherited value. A simulation that asks for several
  cores gets their number.
- ``OPENBLAS_NUM_THREADS``, ``MKL_NUM_THREADS``: BLAS threads per rank. ``paropt run`` sets them by
  the same rule.
- ``OMP_PROC_BIND``, ``OMP_PLACES``: If you set these, OpenMP pins its worker threads. Your own
  threads keep their cores, unless another package, such as PyTorch, loads OpenMP and so pins the
  main thread. Progress threads, and the workers and programs of a search, still get all cores of
  the rank.
- ``OMP_WAIT_POLICY``: Set only while OpenMP loads, and only if a rank has more threads than cores
  of its own. Waiting threads then sleep, also those of packages that share the runtime, and leave
  the core to a rank that has work.
"""

import os
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeVar

from paropt_hpc._util import affinity
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.backend import native_module

_T = TypeVar("_T")
_KERNELS = "paropt_hpc._native"
_ANY_CORES = 1 << 20


def thread_limits(module: ModuleType, local_ranks: int) -> Any:
    """Give the native collectives their threads; return when a rank uses them. Local.

    ``csrc/collectives/algorithms/threaded_sums.hpp`` describes the limits.
    """
    forced = os.environ.get("PAROPT_FORCE_THREADS") or "0"
    if forced not in ("0", "1", "cores"):
        raise ConfigError(f"PAROPT_FORCE_THREADS must be 0, 1 or cores, got {forced!r}")
    affinity.local_sizes.add(local_ranks)
    cores = _own_cores(local_ranks) if forced == "0" else _ANY_CORES
    if affinity.is_pinned():
        module.set_progress_cores(sorted(affinity.usable_cores()))
    if cores > 1 and (kernels := native_module()):
        module.lend_threads(kernels.thread_team())
        if forced == "1":
            kernels.set_entries_per_thread(1)
    return module.ThreadLimits(cores, any_size=forced == "1")


def _own_cores(local_ranks: int) -> int:
    """Return the cores of this rank, or 1 if its team is certain to stay idle."""
    cores, mask = affinity.cores_per_rank(local_ranks), len(affinity.usable_cores())
    # OpenMP pins the teams of all ranks to the same cores.
    if affinity.is_pinned() and cores < mask:
        return 1
    if _KERNELS in sys.modules or "torch" in sys.modules:  # the program may still set the threads
        return cores
    # Loading OpenMP fixes its settings for the whole process, so that takes the user's request.
    return cores if 1 < affinity.requested_threads() <= cores else 1


def in_this_float_mode(call: Callable[[], _T]) -> Callable[[], _T]:
    """Return a call that rounds and flushes as this thread does now, on whichever it runs."""
    kernels = native_module()
    if kernels is None:
        return call
    mode = kernels.float_mode()

    def run() -> _T:
        kernels.set_float_mode(mode)
        return call()

    return run
