"""The memory that each method of Averager adds to a node of one rank.

    python benchmarks/collectives/bench_method_memory.py --json FILE

The gradients are noise, so a run begins with copies and then drops them. A second run averages
parameters, and loads other weights. Each case has processes of its own. The figures are those of
the rank that grows most, in bytes per entry. The peaks are those of the steps: a first report needs
memory of its own, whatever the array's size.
"""

import gc
import sys
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import ml_dtypes
import numpy as np
from harness.launching import launch
from harness.memory import forget_peak, resident
from harness.results import Result, options_parser, write
from harness.timing_loops import tracks

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

METHODS = None, "quantized", "topk", "gossip"
NODES = 2, 4
DTYPES = {"float32": np.float32, "bfloat16": ml_dtypes.bfloat16}
ENTRIES = 10_000_000  # the allocator returns arrays of this size to the system
STEPS = {"early": 10, "late": 56}
ROUNDS = 4, 2  # before the jump, and from it on


def step(average: Averager, x: np.ndarray, params: np.ndarray) -> None:
    """Take a step in place. To gossip, the vector is the gradient of fixed parameters."""
    if tracks(average):
        average.gradients(x, at=params, out=x)
        x = params
    average(x, out=x)


def growth(method: str | None, dtype: str) -> Result:
    """Return the memory and the form after each phase, their peak, and that of a jump."""
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        rng = np.random.default_rng(comm.rank)
        noise = np.random.default_rng(0).standard_normal(2 * ENTRIES, np.float32)
        noise = noise.astype(DTYPES[dtype])
        x, params = np.ones((2, ENTRIES), noise.dtype)
        before = resident("VmRSS")
        forget_peak()

        def grown(key: str) -> float:
            return float(comm.gather_scalars(resident(key) - before).max()) / ENTRIES

        average = Averager(comm, method=method)
        found: Result = {"peak": 0.0}
        for phase, steps in STEPS.items():
            for _ in range(steps if method in ("quantized", "topk") else 3):
                x[:] = noise[rng.integers(ENTRIES) :][:ENTRIES]
                step(average, x, params)
            found["peak"] = max(found["peak"], grown("VmHWM"))
            found[phase] = {"memory": grown("VmRSS"), "form": average.report().form}
            forget_peak()
        del average
        gc.collect()
        forget_peak()
        average = Averager(comm, method=method)
        for weights, rounds in zip(np.split(noise, 2), ROUNDS, strict=True):
            x[:] = weights
            for _ in range(rounds):
                step(average, x, params)
        return found | {"jump": grown("VmHWM")}


def main() -> None:
    """Measure each method on each number of nodes, in each dtype."""
    options = options_parser(__doc__).parse_args()
    rows = []
    for method, nodes, dtype in product(METHODS, NODES, DTYPES):
        found = launch(growth, nodes, with_torch=False, method=method, dtype=dtype)
        rows.append({"method": method, "nodes": nodes, "dtype": dtype} | found)
        print(rows[-1], flush=True)
    write(options.json, {"entries": ENTRIES, "steps": STEPS, "rows": rows}, list(NODES))


if __name__ == "__main__":
    main()
