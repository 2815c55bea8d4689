"""Whole steps with one and two real threads, and their critical path with 16.

    python benchmarks/collectives/bench_step_threads.py --json FILE

Real threads: one rank of two repeats each step on a second object, while the messages that it has
recorded are played back and its peer sleeps. The time of the playback does not count, and the
result must have the bits of the live step. The numbers of threads take turns.

The critical path is calculated by harness/replay.cpp: the CPU time outside parallel loops, that of
the slowest thread in each, and an assumed 5 us for each loop. It leaves out MPI and the bandwidth
of the memory. Each figure is the median of the slowest rank.

All arrays are float32, and every rank is a node. It needs MPICH, with its mpicxx.
"""

import ctypes
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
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
from harness.whole_steps import KINDS, RESNET, AveragerStep, ResNetExchange

from paropt_hpc.kernels import backend

SOCKET = 16  # threads of the replay
LOOP_SECONDS = 5e-6
INSTANT_LINK = 8e11, 0.0  # which makes each rank of a process group a node
# A rank uses the requested number of threads, although its peer has the same cores.
THREADS = {"PAROPT_FORCE_THREADS": "cores", "GOMP_SPINCOUNT": "300000"}


def replayed(step: Callable[[], None], threads: int) -> list[float]:
    """Return a step's critical path, its serial part, and the number of its loops."""
    library, totals = ctypes.CDLL(None), (ctypes.c_double * 4)()
    library.replay_begin(threads)
    step()
    library.replay_end(totals)
    library.replay_begin(1)
    serial, span, _, loops = totals
    return [serial + span + LOOP_SECONDS * loops, serial, loops]


def critical_paths(kind: str, n: int, turns: int) -> Result:
    """Return those of the slowest rank with one thread and with those of a socket."""
    backend.native_module()
    if kind == RESNET:
        step: Any = ResNetExchange(ctypes.CDLL(None).replay_leave)
        n = step.entries
    else:
        step = AveragerStep(world(), kind, n)
    found: dict[int, list[list[float]]] = {1: [], SOCKET: []}
    before = 0 if kind == RESNET else step.comm.traffic.bytes_sent
    for _ in range(turns):
        for threads, rows in found.items():
            step.refill()
            rows.append(replayed(step, threads))
    one, many = (max(world().allgather(np.median(x, axis=0).tolist())) for x in found.values())
    row = {"entries": n, "one_s": one[0], "path_s": many[0], "serial_s": many[1], "loops": many[2]}
    if kind != RESNET:
        row["bytes"] = (step.comm.traffic.bytes_sent - before) / (2 * turns)
    return row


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
        for kind in filter(KINDS.__contains__, options.kinds):
            for n in options.real_sizes:
                case = {"kind": kind, "n": int(n), "turns": options.turns}
                row = launch(real_threads, 2, with_torch=False, package=options.other, **case)
                gain = row["one_s"] / row["two_s"]
                print(f"{kind}, {n:.0e}: {1e3 * row['one_s']:.2f} ms; two threads {gain:.2f}")
                yield {"step": kind} | row


def measure_replayed(options: Any) -> Iterator[Result]:
    """Yield a row for each step and number of nodes."""
    with preloaded("replay"):
        for kind in options.kinds:
            is_torch = kind == RESNET
            link = INSTANT_LINK if is_torch else None
            for nodes in [2] if kind in (RESNET, "gossip without out") else options.nodes:
                case = {"kind": kind, "n": int(options.size), "turns": options.turns // 3}
                how = {"emulated": True, "with_torch": is_torch, "package": options.other}
                row = launch(critical_paths, nodes, link, **how, **case)
                print(
                    f"{kind}, {nodes} nodes: {1e3 * row['one_s']:.2f} ms; with {SOCKET} threads "
                    f"{1e3 * row['path_s']:.2f} ms, of which {1e3 * row['serial_s']:.2f} are serial"
                )
                yield {"step": kind, "nodes": nodes} | row


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--kinds", nargs="+", choices=[*KINDS, RESNET], default=[*KINDS, RESNET])
    parser.add_argument(
        "--parts", nargs="+", choices=["real", "replayed"], default=["real", "replayed"]
    )
    parser.add_argument("--real-sizes", type=float, nargs="+", default=[1e6, 4e6, 1e7])
    parser.add_argument("--size", type=float, default=1e7, help="of the replayed steps")
    parser.add_argument("--nodes", type=int, nargs="+", default=[2, 8], help="of these")
    parser.add_argument("--turns", type=int, default=21, help="of real threads")
    parser.add_argument("--other", type=Path, help="measure the version in this PYTHONPATH")
    options = parser.parse_args()
    if options.other and options.json:
        parser.error("a result names this commit, so --other excludes --json")
    parts = {"real": measure_real, "replayed": measure_replayed}
    result: Result = {name: list(parts[name](options)) for name in options.parts}
    write(options.json, result | {"threads": SOCKET, "loop_s": LOOP_SECONDS}, options.nodes)


if __name__ == "__main__":
    main()
