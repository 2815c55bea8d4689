"""The memory that each method of Averager adds to a node of one rank.

    python benchmarks/collectives/bench_method_memory.py --json FILE

The gradients are noise, so a run begins with copies and then drops them. Each case has processes
of its own. The figures are those of the rank that grows most, in multiples of the array's size.
The peak is that of the steps: a first report needs memory of its own, whatever the array's size.
"""

import sys
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.memory import forget_peak, resident
from harness.results import Result, options_parser, write

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

METHODS = None, "quantized", "topk", "gossip"
NODES = 2, 4
ENTRIES = 10_000_000  # the allocator returns arrays of this size to the system
STEPS = {"early": 20, "late": 70}


def growth(method: str | None) -> Result:
    """Return the memory and the form of the steps after each phase, and the peak of all."""
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        rng = np.random.default_rng(comm.rank)
        noise = rng.standard_normal(2 * ENTRIES, np.float32)
        x = np.ones(ENTRIES, np.float32)
        before = resident("VmRSS")

        def grown(key: str) -> float:
            return float(comm.gather_scalars(resident(key) - before).max()) / x.nbytes

        average = Averager(comm, method=method)
        found: Result = {}
        peak = 0.0
        for phase, steps in STEPS.items():
            for _ in range(steps):
                if method != "gossip":  # which mixes parameters, and these accumulate the noise
                    x.fill(0)
                x += noise[rng.integers(ENTRIES) :][:ENTRIES]
                average(x, out=x)
            peak = max(peak, grown("VmHWM"))
            found[phase] = {"memory": grown("VmRSS"), "form": average.report().form}
            forget_peak()
        return found | {"peak": peak}


def main() -> None:
    """Measure each method on each number of nodes."""
    options = options_parser(__doc__).parse_args()
    rows = []
    for method, nodes in product(METHODS, NODES):
        found = launch(growth, nodes, with_torch=False, method=method)
        rows.append({"method": method, "nodes": nodes} | found)
        print(rows[-1], flush=True)
    write(options.json, {"entries": ENTRIES, "steps": STEPS, "rows": rows}, list(NODES))


if __name__ == "__main__":
    main()
