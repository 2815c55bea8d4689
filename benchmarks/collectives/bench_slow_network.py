"""Time dense and sparse all-reduce over slow links.

    sudo python benchmarks/collectives/bench_slow_network.py --json FILE

Creates hosts from network namespaces, with links of 100 Mbit/s, 1 Gbit/s and 10 Gbit/s one after
the other, and runs MPICH over TCP between them: four hosts with one rank each, then two with two
each. The limit of a dense row is the time that a link needs for 2(H-1)/H of the buffer between H
hosts; that of a sparse row, the time for the counted bytes. Frame, IP and TCP headers take 4.5 % of
the bandwidth. The hosts are removed at the end, also after Ctrl-C.
"""

import argparse
import json
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.launching import run_ranks
from harness.results import write
from harness.timing import Bench, arguments
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import SumMemory, sparse_allreduce
from paropt_hpc.kernels import message
from paropt_hpc.kernels.memory import index_dtype

# Vectors are so long that the bandwidth, not the latency, determines the time.
RATES = {"100 Mbit/s": (1e8, 500_000), "1 Gbit/s": (1e9, 5_000_000), "10 Gbit/s": (1e10, 10**7)}
DENSITIES = (0.01, 0.001)
DENSE = ("ring", "recursive_doubling", "hierarchical")
SPARSE = ("allgather", "split", "reselect")


def main() -> None:
    """Create the networks, measure in them, and write the results."""
    parser = arguments(__doc__)
    parser.add_argument("--rates", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--worker", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        name, rate, hosts, n = options.worker
        worker(options, name, float(rate), int(hosts), int(n))
        return
    parts = [collectives(options, name, hosts) for name in options.rates for hosts in (4, 2)]
    result = {key: [row for part in parts for row in part[key]] for key in ("rows", "ratios")}
    write(options.json, {"subject": "slow_network"} | result, ranks=4)


def collectives(options: argparse.Namespace, name: str, hosts: int) -> dict[str, Any]:
    """Measure the collectives of four ranks on so many hosts."""
    rate, n = RATES[name]
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder) / "result.json"
        command = [sys.executable, "-m", "mpi4py", __file__, "--json", str(out)]
        command += ["--repeats", str(options.repeats)]
        command += ["--worker", name, str(rate), str(hosts), str(n)]
        run_ranks(command, 4, (rate, 0), per_host=4 // hosts)
        return json.loads(out.read_text())


def worker(options: argparse.Namespace, name: str, rate: float, hosts: int, n: int) -> None:
    """Measure as one of the ranks."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    with Communicator(world) as comm:
        bench = Bench(
            "slow_network",
            options.repeats,
            synchronise=world.Barrier,
            slowest=lambda seconds: world.allreduce(seconds, MPI.MAX),
            quiet=comm.rank > 0,
        )
        fresh = np.random.default_rng(comm.rank).standard_normal(n, dtype=np.float32)
        buffer = fresh.copy()
        place = f"{name}, {hosts} hosts x {comm.size // hosts} ranks"
        moved = 2 * (hosts - 1) * 4 * n // hosts
        bench.case(
            f"{place}: dense, {n:.0e} floats",
            {a: (lambda a=a: comm.allreduce(buffer, "sum", algorithm=a)) for a in known(comm)},
            {"mpi": lambda: world.Allreduce(MPI.IN_PLACE, buffer)},
            moved=moved,
            limit_s=8 * moved / rate,
            before=lambda: np.copyto(buffer, fresh),
        )
        for density in DENSITIES if hosts == 4 else ():
            measure_sparse(bench, comm, f"{place}: sparse {density:.1%}", fresh, density, rate)
        bench.finish(options)


def measure_sparse(
    bench: Bench,
    comm: Communicator,
    title: str,
    vector: NDArray[np.float32],
    density: float,
    rate: float,
) -> None:
    """Measure the schemes, each against the time that its counted bytes need on the link."""
    n, result = vector.size, np.empty_like(vector)
    chosen = np.random.default_rng(comm.rank).choice(n, int(n * density), replace=False)
    indices = np.sort(chosen).astype(index_dtype(n))
    encoded = message.encode(indices, vector[indices], n)
    for scheme in SPARSE:
        call = partial(sparse_allreduce, comm, encoded, result, scheme, memory=SumMemory())
        call()
        comm.traffic.reset()
        call()
        own = max(comm.traffic.bytes_sent, comm.traffic.bytes_received)
        counted = int(comm.gather_scalars(own).max())
        case = f"{title} of {n:.0e} floats, {scheme}"
        bench.case(case, {scheme: call}, {}, moved=counted, limit_s=8 * counted / rate)


def known(comm: Communicator) -> list[str]:
    """Return the dense algorithms that these ranks can use."""
    found = []
    for algorithm in DENSE:
        try:
            comm.allreduce(np.zeros(4, np.float32), "sum", algorithm=algorithm)
        except ValueError:
            continue
        found.append(algorithm)
    return found


if __name__ == "__main__":
    main()
