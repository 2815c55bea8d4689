"""Hierarchical gossip and Top-k on hosts of several ranks; needs root.

    sudo python benchmarks/slow_links/bench_nodes.py --json FILE [--parts bytes times]

bytes: what the busiest host sends in a step of `Averager`, by its interface counter. times: steps
on 4 hosts of 4 ranks at 100 Mbit/s and 50 ms, whose gradients are sleeps of 60 ms. The methods take
turns. Their losses are those of bench_gossip_steps.py and bench_few_bits_steps.py.
"""

import itertools
import sys
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import bytes_sent, launch
from harness.results import Result, Runs, runs_parser
from slow_links.loops import in_engine, in_own_loop

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, world

FAST, SLOW, COUNTED_STEPS = (1e10, 0.0), (1e8, 0.05), 4
METHODS = {"mesh": {"topology": "mesh"}, "Top-k": {"density": 0.01}}
GOSSIP = {"topology": "ring", "bits": 4, "overlap": True, "hierarchical": True}


def step_bytes(comm: Communicator, average: Averager, entries: int) -> float:
    """Return the bytes that the busiest host sends in a step."""
    rng, x = np.random.default_rng(comm.rank), np.empty(entries, np.float32)

    def counter_after(steps: int) -> int:
        for _ in range(steps):
            average(np.subtract(rng.random(dtype=x.dtype, out=x), 0.5, x), out=x)
        comm.barrier()
        counted = bytes_sent()
        comm.barrier()
        return counted

    # The first steps connect the ranks. A round without steps shows the bytes of the barriers.
    idle, busy = np.diff([counter_after(steps) for steps in (2, 0, COUNTED_STEPS)])
    return float(comm.gather_scalars((busy - idle) * (comm.node_rank == 0)).max()) / COUNTED_STEPS


def count_bytes(entries: int) -> Result:
    """Return the bytes of each method, by ranks and by nodes."""
    found = {}
    with world() as comm:
        for name, by in itertools.product(METHODS, ("ranks", "nodes")):
            average = Averager(comm, **METHODS[name], hierarchical=by == "nodes")
            found[f"{name} by {by}"] = step_bytes(comm, average, entries)
    return {"step_bytes": found}


def time_steps(turns: int) -> Result:
    """Return the median seconds of a step of each method."""
    with world() as comm:
        loops = {
            "4 bits": partial(in_engine, comm, exchange={"name": "few-bits", "bits": 4}),
            "paropt train": partial(in_engine, comm, strategy={"name": "gossip", **GOSSIP}),
            "Averager": partial(in_own_loop, comm, **GOSSIP),
        }
        timed = [{name: loop() for name, loop in loops.items()} for _ in range(turns)]
    return {"step_s": {name: median(turn[name] for turn in timed) for name in loops}}


def main() -> None:
    """Measure what is not stored yet."""
    parser, parts = runs_parser(__doc__), ["bytes", "times"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--hosts", type=int, help="default: 2 for bytes, 4 for times")
    parser.add_argument("--per-host", type=int, nargs="+", help="default: 1 4 32, and 4")
    parser.add_argument("--entries", type=int, default=10**6, help="for bytes")
    parser.add_argument("--turns", type=int, default=3, help="for times")
    options = parser.parse_args()
    runs = Runs(options.json, again=options.again)
    plans = {
        "bytes": (count_bytes, FAST, options.hosts or 2, (1, 4, 32), {"entries": options.entries}),
        "times": (time_steps, SLOW, options.hosts or 4, (4,), {"turns": options.turns}),
    }
    for part in options.parts:
        function, link, hosts, sizes, arguments = plans[part]
        for each in options.per_host or sizes:
            job = partial(launch, function, hosts * each, link, per_host=each, with_torch=False)
            case = {"part": part, "hosts": hosts, "per_host": each, **arguments}
            runs.get(case, hosts * each, partial(job, **arguments))


if __name__ == "__main__":
    main()
