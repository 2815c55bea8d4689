"""The calls and bytes of solvers with ``rtol=1e-4``, over those with exact means.

    python benchmarks/slow_links/bench_solvers.py --data FOLDER --json FILE

The data, the nodes and the target are those of ``bench_steady_loops.py``.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, options_parser, write
from slow_links import solvers
from slow_links.bench_steady_loops import NODES, SEEDS, TOLERANCE, calls_to
from slow_links.message_bits import bytes_of_all
from slow_links.steady_loops import Part

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

RTOL = 1e-4
SOLVERS = {
    "L-BFGS": solvers.lbfgs,
    "Nesterov's method": solvers.nesterov,
    "k-means": solvers.k_means,
    "EM, tomography": solvers.emission_tomography,
    "EM, Gaussian mixture": solvers.mixture,
    "Newton's method": solvers.newton,
    "subspace iteration": solvers.subspace_iteration,
    "linear CG, tomography": solvers.cg_of_tomography,
    "linear CG, regression": solvers.cg_of_regression,
}


def compare(comm: Communicator, name: str, part: Part) -> Result:
    """Return the calls to the target, the bytes per call and any residual of both runs."""
    row: Result = {"solver": name, "nodes": part.nodes, "seed": part.seed}
    for run, rtol in ("exact", None), ("rounded", RTOL):
        before = bytes_of_all(comm)
        found = SOLVERS[name](part, Averager(comm, rtol=rtol))
        values, residual = found if isinstance(found, tuple) else (found, None)
        best = np.fmin.accumulate(values)
        reached = best[2 * len(best) // 3]
        target = row.setdefault("target", reached + TOLERANCE * abs(reached))
        sent = (bytes_of_all(comm) - before) / len(values)
        row[run] = {"calls": calls_to(target, best), "bytes": sent, "residual": residual}
    return row


def compare_all(folder: str, seeds: list[int]) -> list[Result]:
    """Run as one of the ranks."""
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        parts = [Part(Path(folder), comm.rank, comm.size, seed) for seed in seeds]
        return [compare(comm, name, part) for name in SOLVERS for part in parts]


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--data", required=True, help="the folder of MNIST")
    parser.add_argument("--nodes", nargs="+", type=int, choices=NODES, default=NODES)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    rows = []
    for nodes in options.nodes:
        rows += launch(
            compare_all, nodes, with_torch=False, folder=options.data, seeds=options.seeds
        )
    print(*rows, sep="\n")
    write(options.json, {"rtol": RTOL, "rows": rows}, list(options.nodes))


if __name__ == "__main__":
    main()
