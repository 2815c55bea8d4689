"""What an asynchronous search costs beside its objective, on two ranks.

    python benchmarks/search/bench_dispatcher.py --json FILE

With one worker, it counts the evaluations per second of `minimize`, of ``mpi4py.futures`` and of
libEnsemble, all with the same sampler, and of a bare loop with random points.

Then rank 1 replays many workers. The dispatcher is the real one, and its messages pass through MPI.
The busy share is calculated: the dispatcher's work takes the time that it does, and each result is
due after the evaluation and a round trip. No network is modeled.
"""

import logging
import math
import os
import sys
import tempfile
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import chdir
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median
from struct import Struct
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from harness.launching import launch
from harness.results import Result, options_parser, write

from paropt_hpc import minimize
from paropt_hpc.comm.inbox import BatchInbox
from paropt_hpc.metaheuristics import Record, Sampler, Space, make_sampler
from paropt_hpc.metaheuristics.trials import messages, scheduler

SAMPLER, BOUND = "steady-box-cmaes", 5.0
EVALUATION_S, SPREAD = 0.01, 0.5  # durations are uniform within this share of their mean
REPLAYED_VARIABLES, REPLAYED_WORKERS = 30, 1000


def objective(x: np.ndarray) -> float:
    """Return a value that takes about 2 microseconds."""
    return float(x @ x + 0.1 * np.sin(1e3 * x[0]))


def new_sampler(variables: int) -> Sampler:
    """Return the sampler that `ours` uses."""
    return make_sampler(SAMPLER, Space.box([-BOUND] * variables, BOUND))


def ours(comm: Any, variables: int, count: int, **options: Any) -> None:
    """Search by `minimize`."""
    bounds = [(-BOUND, BOUND)] * variables
    result = minimize(objective, bounds, evaluations=count, method=SAMPLER, comm=comm, **options)
    assert result.nfev == count


def by_hand(comm: Any, variables: int, count: int) -> None:
    """Send random points, and receive their values."""
    rng = np.random.default_rng(0)
    for _ in range(count):
        if comm.rank == 0:
            comm.send(rng.random(variables), 1)
            comm.recv(source=1)
        else:
            comm.send(objective(comm.recv(source=0)), 0)


def futures(comm: Any, variables: int, count: int, **options: Any) -> None:
    """Search in a pool of ``mpi4py.futures``."""
    from mpi4py.futures import MPICommExecutor

    with MPICommExecutor(comm, **options) as pool:
        if pool is not None:
            sampler = new_sampler(variables)
            for number in range(count):
                row = sampler.suggest(number)
                sampler.tell(Record(number, row, [pool.submit(objective, row).result()]))


def libensemble(comm: Any, variables: int, count: int) -> None:
    """Search by libEnsemble, with a persistent generator on its manager, and without files."""
    from libensemble.alloc_funcs.start_only_persistent import only_persistent_gens
    from libensemble.libE import libE
    from libensemble.message_numbers import EVAL_GEN_TAG, FINISHED_PERSISTENT_GEN_TAG
    from libensemble.tools.persistent_support import PersistentSupport

    def simulate(points: np.ndarray, *_: Any) -> np.ndarray:
        return np.array([(objective(points["x"][0]),)], [("f", float)])

    def generate(_: Any, state: Any, specs: Any, info: Any) -> tuple[None, Any, int]:
        sampler, manager = new_sampler(variables), PersistentSupport(info, EVAL_GEN_TAG)
        for number in range(count):
            row = sampler.suggest(number)
            if (found := manager.send_recv(np.array([(row,)], specs["out"]))[2]) is not None:
                sampler.tell(Record(number, row, [float(found["f"][0])]))
        return None, state, FINISHED_PERSISTENT_GEN_TAG

    generator = {"gen_f": generate, "persis_in": ["f"], "out": [("x", float, (variables,))]}
    allocator = {"alloc_f": only_persistent_gens, "user": {"async_return": True}}
    settings = {"mpi_comm": comm, "comms": "mpi", "disable_log_files": True}
    settings |= {"disable_resource_manager": True, "gen_on_manager": True}
    simulator = {"sim_f": simulate, "in": ["x"], "out": [("f", float)]}
    history = libE(simulator, generator, {"sim_max": count}, {}, allocator, settings)[0]
    assert comm.rank or history["sim_ended"].sum() == count


SOLVERS: dict[str, Callable[[Any, int, int], None]] = {
    "paropt-hpc": ours,
    "by hand": by_hand,
    "mpi4py.futures": futures,
    "mpi4py.futures, backoff=0": partial(futures, backoff=0),
    "libEnsemble": libensemble,
}


def rates(comm: Any, variables: int, count: int, repeats: int) -> Result:
    """Return the median evaluations per second of each solver, from interleaved searches."""
    found: dict[str, list[float]] = {name: [] for name in SOLVERS}
    for evaluations in [50, *[count] * repeats]:  # the first round imports the modules
        for name, solver in SOLVERS.items():
            comm.Barrier()
            began = time.perf_counter()
            solver(comm, variables, evaluations)
            found[name].append(evaluations / (time.perf_counter() - began))
    return {name: median(each[1:]) for name, each in found.items()}


class Replay:
    """The dispatcher's channel to workers that rank 1 plays, with a clock that skips its waits."""

    def __init__(self, workers: int, seconds: float) -> None:
        self.ranks, self.size, self._seconds = [1] * workers, 2, seconds
        self._due: list[float] = []  # ascending
        self._rng = np.random.default_rng(0)
        self._skipped = 0.0  # by which this clock is ahead of the real one
        self.waiting_cpu_s = 0.0
        self.began = self.ended = 0.0

    def open(self, inbox: BatchInbox, _: Sequence[int]) -> "Replay":
        """Take the place of the real channel."""
        self._inbox, self._real = inbox, messages.RankChannel(inbox, self.ranks)
        self.began = time.perf_counter()
        return self

    def post(self, workers: Sequence[int], tasks: Sequence[bytes]) -> None:
        """Send messages, and note when their results are due."""
        self._real.post(workers, tasks)
        if tasks and tasks[0][0] == messages.TASK:
            seconds = self._seconds * self._rng.uniform(1 - SPREAD, 1 + SPREAD, len(tasks))
            self._due += np.sort(seconds + time.perf_counter() + self._skipped).tolist()
            self._due.sort()

    def take(self, _: float) -> list[bytearray]:
        """Return the results that are due, or the next one."""
        due, now = self._due, time.perf_counter() + self._skipped
        self.ended = max(now, due[0])
        self._skipped += self.ended - now
        count = min(bisect_right(due, self.ended), messages.BATCH)
        del due[:count]
        found = self._inbox.take(count)
        while len(found) < count:  # rank 1 is behind
            clock, cpu = time.perf_counter(), time.process_time()
            found += self._inbox.take(1, math.inf)
            self._skipped -= time.perf_counter() - clock
            self.waiting_cpu_s += time.process_time() - cpu
            found += self._inbox.take(count - len(found)) if len(found) < count else []
        return found


def play_workers(worker: Any, *_: Any) -> None:
    """Answer the tasks of all workers."""
    inbox, result = worker._inbox, Struct(f"{messages.HEADER.format}d")
    alive = worker.replayed
    while alive:
        arrived = inbox.take(64, math.inf)
        alive -= sum(one[0] == messages.END for one in arrived)
        tasks = [one for one in arrived if one[0] == messages.TASK]
        rows = np.frombuffer(b"".join(tasks)).reshape(-1, 3 + REPLAYED_VARIABLES)[:, 3:]
        values = (rows * rows).sum(axis=1) + 0.1 * np.sin(1e3 * rows[:, 0])
        headers = map(messages.HEADER.unpack_from, tasks)
        answers = [
            result.pack(messages.VALUES, index, number, EVALUATION_S, value)
            for (_, index, number, _), value in zip(headers, values.tolist(), strict=True)
        ]
        inbox.post([0] * len(answers), answers)


def replayed(comm: Any, workers: int, seconds: float, count: int, *, saves: bool) -> Result:
    """Return CPU time and elapsed time per evaluation of a search whose results take `seconds`."""
    replay = Replay(workers, seconds)
    with (
        tempfile.TemporaryDirectory() as own,
        mock.patch.object(scheduler, "RankChannel", replay.open),
        mock.patch.multiple(scheduler.Worker, create=True, serve=play_workers, replayed=workers),
    ):
        folder = Path(comm.bcast(own), "search") if saves else None
        options = {"population": min(128, (workers + 1) // 2)}  # as `parallel` would choose
        cpu = time.process_time()
        ours(comm, REPLAYED_VARIABLES, count, folder=folder, options=options)
        cpu = time.process_time() - cpu - replay.waiting_cpu_s
    return {"cpu_s": cpu / count, "elapsed_s": (replay.ended - replay.began) / count}


def many_workers(comm: Any, count: int, round_trip_s: float, *, saves: bool) -> Result:
    """Return the dispatcher's CPU time per evaluation, and the calculated busy shares."""
    cpu_s = replayed(comm, REPLAYED_WORKERS, 0.0, count, saves=saves)["cpu_s"]
    busy = {}
    for ranks in 128, 1000:  # rank 0 is one of them, and never counts as busy
        found = replayed(comm, ranks - 1, EVALUATION_S + round_trip_s, count, saves=saves)
        busy[str(ranks)] = EVALUATION_S / ranks / found["elapsed_s"] if comm.rank == 0 else 0
    return {"folder": saves, "cpu_s": cpu_s, "calculated_busy_share": busy}


def measure(count: int, replayed_count: int, repeats: int) -> Result:
    """Return all figures, which are complete on rank 0; collective."""
    from mpi4py import MPI

    logging.disable(logging.WARNING)
    comm, cores = MPI.COMM_WORLD, sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[comm.rank % len(cores)]])
    with tempfile.TemporaryDirectory() as own, chdir(own):
        rows = [{"variables": n, "per_s": rates(comm, n, count, repeats)} for n in (5, 30, 200)]
    round_trip_s = 1 / rows[1]["per_s"]["paropt-hpc"]
    many = [many_workers(comm, replayed_count, round_trip_s, saves=one) for one in (False, True)]
    return {"one_worker": rows, "replayed": many}


def main() -> None:
    """Start the job, and print its figures."""
    parser = options_parser(__doc__)
    parser.add_argument("--evaluations", type=int, default=3000, help="with one worker")
    parser.add_argument("--replayed", type=int, default=100_000, help="evaluations of a replay")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    about = {"count": options.evaluations, "replayed_count": options.replayed}
    result = launch(measure, 2, with_torch=False, repeats=options.repeats, **about)
    print(*result["one_worker"], *result["replayed"], sep="\n")
    about |= {
        "sampler": SAMPLER,
        "evaluation_s": EVALUATION_S,
        "spread": SPREAD,
        "repeats": options.repeats,
    }
    about |= {"replayed_variables": REPLAYED_VARIABLES, "replayed_workers": REPLAYED_WORKERS}
    versions = {name: version(name) for name in ("mpi4py", "libensemble")}
    write(options.json, about | result | {"versions": versions}, 2)


if __name__ == "__main__":
    main()
