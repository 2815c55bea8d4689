"""A whole loop of a matrix product and a step, with one and two threads of ours; BLAS has two.

    python benchmarks/collectives/bench_blas_loop.py --json FILE

It runs without OpenBLAS's timeout, as under a plain mpirun, and with it, as under `paropt run`.
One rank of two repeats the loop while the messages that it has recorded are played back, as in
bench_step_threads.py. No thread is bound to a core. It needs MPICH, with its mpicxx.
"""

import ctypes
import os
import sys
import time
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives.bench_layouts import world
from collectives.bench_step_threads import asleep_until_all_arrive, preloaded
from harness.launching import launch
from harness.results import Result, options_parser, write
from harness.whole_steps import AveragerStep

from paropt_hpc._util.affinity import BLAS_TIMEOUT
from paropt_hpc.kernels import backend

KINDS = ["quantized", "rtol"]
STEPS = 6  # of one timed loop
TWO_THREADS = {"OMP_NUM_THREADS": "2", "OPENBLAS_NUM_THREADS": "2"}
LAUNCHERS = {"mpirun": TWO_THREADS, "paropt run": TWO_THREADS | dict([BLAS_TIMEOUT])}


def loop_seconds(
    live: AveragerStep, again: AveragerStep, matrix: np.ndarray, threads: int, is_rounded: bool
) -> float:
    """Record some steps; return the time of a product and a step, which only rank 0 repeats."""
    library, kernels = ctypes.CDLL(None), backend.native_module()
    library.playback_stop.restype = ctypes.c_double
    is_timed = world().rank == 0

    def loop(step: AveragerStep, count: int) -> None:
        for _ in range(count):
            step.refill()
            if is_timed:
                matrix @ matrix
            step()

    kernels.set_openmp_threads(threads if is_timed else 1)
    if is_rounded:  # these calls keep no state, but cut their messages by the last call's threads
        for step in live, again:
            loop(step, 1)
    if is_timed:
        library.playback_record()
    loop(live, STEPS)
    library.playback_stop()
    asleep_until_all_arrive()
    seconds = 0.0
    if is_timed:
        library.playback_play()
        began = time.perf_counter()
        loop(again, STEPS)
        seconds = time.perf_counter() - began - library.playback_stop()
        kernels.set_openmp_threads(1)
        if live.result.tobytes() != again.result.tobytes():
            raise RuntimeError("the steps that were played back have other bits")
    asleep_until_all_arrive()
    return seconds / STEPS


def loops(kinds: list[str], n: int, sides: list[int], turns: int) -> list[Result]:
    """Return a row for each kind of step and each size of the matrix."""
    backend.native_module().set_openmp_threads(1)
    rows = []
    for kind in kinds:
        live, again = (AveragerStep(world(), kind, n) for _ in range(2))
        for side in sides:
            matrix = np.ones((side, side), np.float32)
            timed = partial(loop_seconds, live, again, matrix, is_rounded=kind == "rtol")
            pairs = [[timed(threads) for threads in (1, 2)] for _ in range(turns)]
            one, two = map(median, zip(*pairs, strict=True))
            rows.append({"step": kind, "entries": n, "side": side, "one_s": one, "two_s": two})
    return rows


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--size", type=float, default=4e6, help="entries of a step")
    parser.add_argument("--sides", type=int, nargs="+", default=[300, 700], help="of the matrix")
    parser.add_argument("--turns", type=int, default=9)
    options = parser.parse_args()
    case = {name: getattr(options, name) for name in ("kinds", "sides", "turns")}
    os.environ.pop(BLAS_TIMEOUT[0], None)
    rows = []
    with preloaded("playback"):
        for launcher, variables in LAUNCHERS.items():
            how = {"with_torch": False, "environment": variables}
            for row in launch(loops, 2, n=int(options.size), **how, **case):
                print(
                    f"{launcher}, {row['step']}, side {row['side']}: {1e3 * row['one_s']:.2f} ms; "
                    f"two threads {row['one_s'] / row['two_s']:.2f}",
                    flush=True,
                )
                rows.append({"launcher": launcher} | row)
    write(options.json, {"rows": rows}, 2)


if __name__ == "__main__":
    main()
