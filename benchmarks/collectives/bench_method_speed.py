"""A step of each method in place: beside Allreduce between two hosts, and beside another version.

    sudo python benchmarks/collectives/bench_method_speed.py --json FILE [--other FOLDER]

Every call gets fresh noise, on which Top-k's closed loop stays at its lowest level. Only the steps
after its warm-up count. With --other, the jobs of both versions take turns on one host, where each
rank is a node. The other version has its best instruction set. Eight nodes would share the cores,
so there `perf` counts the processor time of one rank's kernels.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives.bench_averager import dense_mean
from collectives.bench_layouts import timed, world
from harness.launching import launch
from harness.results import Result, options_parser, write
from harness.timing_loops import allow_timing_loops, step_in_place
from harness.turns import both_sides, turns

from paropt_hpc import Averager, _native
from paropt_hpc.comm import Communicator

FIXED = "topk, density=0.08"
METHODS = {name: {"method": name} for name in ("quantized", "topk", "gossip")}
METHODS[FIXED] = {"method": "topk", "density": 0.08}
LENGTHS = 10**4, 10**5, 10**6, 10**7
WARM_UP, TURNS = 72, 15  # after 64 steps of noise, the quantized method has no copies
SAMPLES_PER_SECOND = 2000


class Steps:
    """A vector that gets new values before each call."""

    def __init__(self, n: int) -> None:
        self.rng = np.random.default_rng(world().rank)
        self.noise = self.rng.standard_normal(n + 10**6, np.float32)
        self.vector = np.zeros(n, np.float32)
        self.per_turn = int(np.clip(2 * 10**6 // n, 1, 50))

    def seconds(self, call: Callable[[], object], count: int = 0) -> list[float]:
        """Return the times of so many calls, by default those of a turn."""
        found = []
        for _ in range(count or self.per_turn):
            self.vector[:] = self.noise[self.rng.integers(10**6) :][: self.vector.size]
            found.append(timed(call))
        return found

    def warmed_up(self, comm: Communicator, name: str) -> Callable[[], object]:
        """Return the step of a method."""
        allow_timing_loops()
        call = step_in_place(Averager(comm, **METHODS[name]), self.vector)
        self.seconds(call, 5 if name == "gossip" else WARM_UP)
        return call


def time_link() -> list[Result]:
    """Time the methods in turns with Allreduce."""
    rows, comm = [], Communicator(world())
    for n in LENGTHS:
        steps = Steps(n)
        calls = {name: steps.warmed_up(comm, name) for name in METHODS}
        calls["Allreduce"] = partial(dense_mean, steps.vector)
        times = [[median(steps.seconds(call)) for call in calls.values()] for _ in range(TURNS)]
        rows.append({"entries": n} | dict(zip(calls, np.median(times, axis=0), strict=True)))
    return rows


def kernel_seconds(steps: Steps, call: Callable[[], object], file: str) -> list[float]:
    """Return rank 0's processor time in the module of the kernels, for one of several steps."""
    count = 4
    if world().rank > 0:
        return steps.seconds(call, count)
    command = ["perf", "record", "-qNB", "-e", "cpu-clock", "-F", str(SAMPLES_PER_SECOND)]
    with subprocess.Popen([*command, "-o", file, "-p", str(os.getpid())]) as recorder:
        time.sleep(1)  # until it has attached
        steps.seconds(call, count)
        recorder.send_signal(signal.SIGINT)
    samples = subprocess.check_output(["perf", "script", "-i", file, "-F", "ip,dso"], text=True)
    return [samples.count(Path(_native.__file__).name) / SAMPLES_PER_SECOND / count]


def time_side(folder: str, side: int, cases: list[tuple[str, int]]) -> list[Result]:
    """Return the seconds of each case by instruction set, in one version."""
    comm, found = Communicator(world(), node_size=1), []
    isas = [_native.isa()] if side else _native.isas()[1:] or [_native.isa()]
    for name, n in cases:
        steps, seconds = None, {isa: [] for isa in isas}
        for _ in turns(folder, side, comm.rank, TURNS if comm.size == 2 else 3):
            if steps is None:
                call = (steps := Steps(n)).warmed_up(comm, name)
                steps.per_turn += 1
            for isa in isas:
                _native.set_isa(isa)
                if comm.size == 2:
                    seconds[isa] += steps.seconds(call)
                else:
                    seconds[isa] += kernel_seconds(steps, call, f"{folder}/perf.data")
        found.append({isa: median(each) for isa, each in seconds.items()})
    return found


def beside(other: Path, nodes: int, cases: list[tuple[str, int]]) -> list[Result]:
    """Time two versions."""
    times = zip(cases, *both_sides(time_side, other, nodes, cases=cases), strict=True)
    return [
        {"method": name, "entries": n, "nodes": nodes, "own": own, "other": theirs}
        for (name, n), own, theirs in times
    ]


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--gbits", type=int, nargs="*", default=[1, 10], help="of the links")
    parser.add_argument("--other", type=Path, help="the PYTHONPATH of another installed version")
    options, links, versions = parser.parse_args(), [], []
    for gbits in options.gbits:
        for row in launch(time_link, 2, (gbits * 1e9, 0.0), with_torch=False):
            links.append(row | {"gbits": gbits})
            speeds = (f"{name} {row['Allreduce'] / row[name]:.2f}" for name in METHODS)
            print(f"{gbits} Gbit/s, {row['entries']:,} entries", *speeds, sep="; ")
    if options.other:
        versions += beside(options.other, 2, list(product(METHODS, LENGTHS)))
        versions += beside(options.other, 8, [(FIXED, LENGTHS[-1])])
    for row in versions:
        (theirs,) = row["other"].values()
        speeds = (f"{isa} {theirs / own:.2f}" for isa, own in row["own"].items())
        print("{method}, {entries:,} entries, {nodes} nodes".format(**row), *speeds, sep="; ")
    write(options.json, {"links": links, "versions": versions}, [2, 8])


if __name__ == "__main__":
    main()
