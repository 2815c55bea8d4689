"""The ring all-reduce of this version beside that of another, between hosts.

    sudo python benchmarks/collectives/bench_ring_versions.py --other FOLDER --json FILE

The cases are those of bench_ring.py at 1 Gbit/s, under MPICH. If hosts share cores, their share of
the bandwidth depends on the machine, so only one run can compare two versions. Their jobs take
turns on the same hosts. Each job has other TCP connections, so the pair of jobs is repeated.
"""

import os
import sys
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import slowest
from harness.network_namespaces import SlowNetwork, check_rights
from harness.turns import both_sides, turns

import paropt_hpc
from paropt_hpc.comm import Communicator

RATE, ENTRIES = 1e9, 2_500_000
HOSTS = 2, 4
PAIRS, TURNS = 5, 11


def time_side(folder: str, side: int) -> tuple[str, float]:
    """Return a version, and the median seconds of its ring."""
    from mpi4py import MPI

    world, seconds = MPI.COMM_WORLD, []
    fresh = np.arange(ENTRIES, dtype=np.float32) % 1000 + world.rank
    buffer, expected = fresh.copy(), world.allreduce(fresh[::997])
    with Communicator(world) as comm:
        for _ in turns(folder, side, world.rank, 1 + TURNS):
            buffer[:] = fresh
            world.Barrier()
            began = time.perf_counter()
            comm.allreduce(buffer, "sum", algorithm="ring")
            seconds.append(slowest(time.perf_counter() - began))
            np.testing.assert_array_equal(buffer[::997], expected)
    return paropt_hpc.__version__, median(seconds[1:])  # the first call makes the connections


def shares_of(other: Path, hosts: int) -> dict[str, list[float]]:
    """Return, by version, the share of the bandwidth that each of its jobs reaches."""
    limit = 2 * (hosts - 1) / hosts * 32 * ENTRIES / RATE
    with SlowNetwork(hosts, RATE) as network:
        pairs = [both_sides(time_side, other, hosts, network=network) for _ in range(PAIRS)]
    (own, _), (theirs, _) = pairs[0]
    if own == theirs:
        sys.exit(f"both jobs have run version {own}; --other must be the folder of another one")
    return {
        version: [limit / pair[side][1] for pair in pairs]
        for side, version in enumerate((own, theirs))
    }


def main() -> None:
    """Measure and print."""
    # The ranks import this file, and an earlier version lacks modules that these need.
    from harness.results import options_parser, write

    parser = options_parser(__doc__)
    parser.add_argument("--other", type=Path, required=True, help="another version's PYTHONPATH")
    options, rows = parser.parse_args(), []
    check_rights()
    os.environ["PAROPT_SKIP_ZEROS"] = "1"  # the default, as in bench_ring.py
    for hosts in HOSTS:
        for version, shares in shares_of(options.other.absolute(), hosts).items():
            print(f"{hosts} hosts, {version}:", *(f"{one:.1%}" for one in shares))
            rows.append({"hosts": hosts, "version": version, "shares": shares})
    write(options.json, {"rows": rows}, list(HOSTS))


if __name__ == "__main__":
    main()
