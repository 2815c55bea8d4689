"""How evenly the threads of a rank share its sums, copies and kernels. It needs Linux's perf.

    python benchmarks/collectives/bench_hybrid.py

Five nodes of 4 ranks with 8 threads each average 10 million entries. Timing needs 160 cores, so
this counts instead: perf samples the processor time of each thread, with the limit of cores lifted
and all other limits as users have them. A sample counts if it is in our compiled modules, in NumPy,
or in a copy by the C library or the kernel. The latter include the copies of the MPI library, which
are on the main thread. Waiting, waking threads and the Python interpreter do not count.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.results import Result, options_parser, write

NODES, RANKS, THREADS, ENTRIES = 5, 4, 8, 10_000_000
METHODS = {
    "dense": {},
    "Top-k": {"method": "topk", "warmup_steps": 0},
    "Top-k without scales": {"density": 0.04, "bits": 2, "hierarchical": True, "warmup_steps": 0},
    "4-bit gossip": {"topology": "ring", "bits": 4, "hierarchical": True},
    "gossip without momentum": {"topology": "ring", "mixing_momentum": 0, "hierarchical": True},
}
WORK = re.compile(
    r"/_native\.|/_mpi\.|/numpy/|__mem(move|cpy|set)|rep_movs|copy_user|_copy_to_iter"
)
WAITING = re.compile(r"wait_for|yield_then_sleep|poll_while_busy")
SAMPLE = re.compile(r" *(\d+)/(\d+) +([\d.]+): +\w+ (.*)")


def worker(file: Path, steps: int) -> None:
    """Run as one of the ranks; the file gets the processes, and when each method has run."""
    from mpi4py import MPI

    from paropt_hpc import Averager
    from paropt_hpc.comm import Communicator

    world, spans = MPI.COMM_WORLD, {}
    rng = np.random.default_rng(world.rank)
    noise = rng.standard_normal(ENTRIES + 1000 * (steps + 3), np.float32)
    out = np.empty(ENTRIES, np.float32)
    with Communicator(world, node_size=RANKS, timeout=0) as comm:
        for name, options in METHODS.items():
            average, began = Averager(comm, **options), 0.0
            out[:] = noise[:ENTRIES]
            for step in range(-3, steps):
                if step == 0:
                    comm.barrier()
                    began = time.monotonic()
                # Gossip works in place, as in a training loop.
                given = out if "topology" in options else noise[1000 * (step + 3) :][:ENTRIES]
                average(given, out=out)
            spans[name] = began, time.monotonic()
    ranks = world.gather({"process": os.getpid(), "spans": spans})
    if world.rank == 0:
        file.write_text(json.dumps(ranks))


def profile(steps: int) -> tuple[list[Result], list[str]]:
    """Return what the ranks have noted, and a line for each sample."""
    variables = {"OMP_NUM_THREADS": str(THREADS), "PAROPT_FORCE_THREADS": "cores"}
    variables |= {"OPENBLAS_NUM_THREADS": "1", "MPIR_CVAR_POLLS_BEFORE_YIELD": "1"}
    with tempfile.TemporaryDirectory() as folder:
        noted, data = Path(folder, "ranks.json"), f"{folder}/perf.data"
        job = [Path(sys.prefix, "bin", "mpiexec"), "-n", str(NODES * RANKS), sys.executable]
        job += ["-m", "mpi4py", __file__, "--worker", noted, "--steps", str(steps)]
        record = ["perf", "record", "-q", "-e", "cpu-clock", "-F", "5000", "-k", "monotonic"]
        subprocess.run([*record, "-o", data, *job], env=os.environ | variables, check=True)
        script = ["perf", "script", "-i", data, "-F", "pid,tid,time,ip,sym,dso"]
        samples = subprocess.check_output(script, text=True, stderr=subprocess.DEVNULL)
        return json.loads(noted.read_text()), samples.splitlines()


def shares(ranks: list[Result], samples: list[str], show: int) -> list[Result]:
    """Return, for each method, the share of the busiest thread on each rank."""
    spans = {rank["process"]: rank["spans"] for rank in ranks}
    threads: dict[tuple[str, int], Counter[int]] = defaultdict(Counter)
    on_main: dict[str, Counter[str]] = defaultdict(Counter)
    for match in filter(None, map(SAMPLE.match, samples)):
        process, thread, when, place = int(match[1]), int(match[2]), float(match[3]), match[4]
        for name, (began, ended) in spans.get(process, {}).items():
            if began <= when <= ended and WORK.search(place) and not WAITING.search(place):
                threads[name, process][thread] += 1
                on_main[name][place[:100]] += 1 if thread == process else -1 / (THREADS - 1)
    rows = []
    for name in METHODS:
        counts = [threads[name, process] for process in spans]
        busiest = [round(max(one.values()) / one.total(), 3) for one in counts]
        rows.append({"method": name, "busiest": busiest, "samples": [c.total() for c in counts]})
        print(rows[-1])
        for place, excess in on_main[name].most_common(show):
            print(f"  {excess:6.0f} {place}")
    return rows


def main() -> None:
    """Profile the job, or run as one of its ranks."""
    parser = options_parser(__doc__)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--show", type=int, default=0, help="functions that burden the main thread")
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(options.worker, options.steps)
        return
    layout = {"nodes": NODES, "ranks_per_node": RANKS, "threads": THREADS, "entries": ENTRIES}
    rows = shares(*profile(options.steps), options.show)
    write(options.json, {"subject": "hybrid", **layout, "rows": rows}, NODES * RANKS)


if __name__ == "__main__":
    main()
