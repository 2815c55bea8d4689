"""Whole steps with one and two real threads.

    python benchmarks/collectives/bench_step_threads.py --json FILE

One rank of two repeats each step on a second object, while the messages that it has
recorded are played back and its peer sleeps. The time of the playback does not count, and the
result must have the bits of the live step. The numbers of threads take turns.

All arrays are float32, and every rank is a node. It needs MPICH, with its mpicxx.
"""

import ctypes
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives.bench_layouts import world
from harness.launching import launch, mpiexec
from harness.results import Result, options_parser, write
from harness.whole_steps import KINDS, AveragerStep

from paropt_hpc.kernels import backend

# A rank uses the requested number of threads, although its peer has the same cores.
THREADS = {"PAROPT_FORCE_THREADS": "cores", "GOMP_SPINCOUNT": "300000"}


def asleep_until_all_arrive() -> None:
    """Wait for the other rank without taking a core."""
    request = world().Ibarrier()
    while not request.Test():
        time.sleep(0.02)


def played_back(live: AveragerStep, again: AveragerStep) -> float:
    """Take a step with both; return the seconds of the second, which only rank 0 takes."""
    library = ctypes.CDLL(None)
    library.playback_stop.restype = ctypes.c_double
    live.refill()
    if world().rank > 0:
        live()
        asleep_until_all_arrive()
        asleep_until_all_arrive()
        return 0.0
    library.playback_record()
    live()
    library.playback_stop()
    asleep_until_all_arrive()  # the peer may still be in its step
    again.refill()
    library.playback_play()
    began = time.perf_counter()
    again()
    seconds = time.perf_counter() - began - library.playback_stop()
    asleep_until_all_arrive()
    if live.result.tobytes() != again.result.tobytes():
        raise RuntimeError("the step that was played back has other bits")
    return seconds


def pin_two_threads(kernels: Any) -> None:
    """Give the main thread and OpenMP's second one a core each, as a job's binding would."""
    first, second = sorted(os.sched_getaffinity(0))[:2]
    before = set(Path("/proc/self/task").iterdir())
    kernels.set_openmp_threads(2)
    kernels.add(*np.ones((2, 1 << 22), np.float32))
    kernels.set_openmp_threads(1)
    (worker,) = set(Path("/proc/self/task").iterdir()) - before
    os.sched_setaffinity(int(worker.name), {second})
    os.sched_setaffinity(0, {first})


def real_threads(kind: str, n: int, turns: int) -> Result:
    """Return the seconds of rank 0's steps with one thread and with two."""
    kernels = backend.native_module()
    live, again = (AveragerStep(world(), kind, n) for _ in range(2))
    if world().rank == 0:
        pin_two_threads(kernels)
    found: dict[int, list[float]] = {1: [], 2: []}
    for _ in range(turns):
        for threads, seconds in found.items():
            kernels.set_openmp_threads(1 if world().rank else threads)
            seconds.append(played_back(live, again))
    return {"entries": n, "one_s": median(found[1]), "two_s": median(found[2])}


@contextmanager
def preloaded(name: str) -> Iterator[None]:
    """Compile a library of the harness, and let the ranks that start meanwhile load it."""
    source = Path(__file__).parents[1] / "harness" / f"{name}.cpp"
    with tempfile.TemporaryDirectory() as folder:
        library = f"{folder}/{name}.so"
        flags = ["-std=c++17", "-O2", "-shared", "-fPIC"]
        subprocess.run([mpiexec().with_name("mpicxx"), *flags, source, "-o", library], check=True)
        with mock.patch.dict(os.environ, THREADS, LD_PRELOAD=library):
            yield


def measure_real(options: Any) -> Iterator[Result]:
    """Yield a row for each step of `Averager` and each size."""
    with preloaded("playback"):
        for kind in options.kinds:
            for n in options.real_sizes:
                case = {"kind": kind, "n": int(n), "turns": options.turns}
                row = launch(real_threads, 2, with_torch=False, package=options.other, **case)
                gain = row["one_s"] / row["two_s"]
                print(f"{kind}, {n:.0e}: {1e3 * row['one_s']:.2f} ms; two threads {gain:.2f}")
                yield {"step": kind} | row


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--kinds", nargs="+", choices=[*KINDS], default=[*KINDS])
    parser.add_argument("--real-sizes", type=float, nargs="+", default=[1e6, 4e6, 1e7])
    parser.add_argument("--turns", type=int, default=21)
    parser.add_argument("--other", type=Path, help="measure the version in this PYTHONPATH")
    options = parser.parse_args()
    if options.other and options.json:
        parser.error("a result names this commit, so --other excludes --json")
    write(options.json, {"real": list(measure_real(options))}, 2)


if __name__ == "__main__":
    main()
