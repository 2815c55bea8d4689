"""The methods of `Averager` as a long run finds them, beside Allreduce and our exact mean.

A method chooses its form by the arrays: it begins with delta encoding, and leaves that once they
have proved to be noise. So each case first takes steps until it has settled, and every call gets
new arrays. Unlike the collectives, the methods run on all threads of a rank.
"""

import gc
import time
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc._util.affinity import cores_per_rank, requested_threads
from paropt_hpc.averaging.averager import Averager, engine_of
from paropt_hpc.averaging.checks.unused_options import silenced
from paropt_hpc.averaging.report.encodings import sending_of
from paropt_hpc.bench.collective_baselines import Method, Vector
from paropt_hpc.bench.kernel_cases import Placement, rank_threads
from paropt_hpc.bench.timing import Call, Timer
from paropt_hpc.comm import Communicator
from paropt_hpc.compress import MIN_ENTRIES
from paropt_hpc.kernels.arrays import to_host

PREFIX = "Averager: "  # of the cases
OURS, EXACT, LIBRARY = "Averager", "exact mean", "Allreduce"  # their candidates

_SETTLED_STEPS = 16  # in the expected form, in which Top-k finds its density
_MAX_STEPS = 128  # of a method that does not reach it
_COUNTED_STEPS = 4  # for the bytes
_CHECKED_ENTRIES = 1 << 14
# The least cosine between a result and the exact mean; Top-k delays most entries.
_MIN_COSINES = {"dense": 0.9999, "changes": 0.9, "quantized": 0.9, "topk": 0.1}
_MAX_SMOOTHING = 0.99  # the weight of the last step in gossip's running mean
_MIN_MIXING = 0.02  # the share of its way to the mean that a step of gossip takes


class Noise:
    """Writes new values into `x`: noise alone, or 1% of it on a lasting vector.

    Drawing them would take longer than a step, so they are a window that moves over drawn ones.
    """

    _SPARE = 1 << 16
    _STRIDE = 37  # odd, so a window returns only after all others

    def __init__(
        self, n: int, rng: np.random.Generator, *, is_correlated: bool, xp: Any = np
    ) -> None:
        self._drawn = xp.asarray(rng.standard_normal(n + self._SPARE, np.float32))
        self._is_correlated = is_correlated
        self._start = 0
        self.x: Vector = xp.empty(n, np.float32)

    def rewrite(self) -> None:
        """Replace the values."""
        self._start = (self._start + self._STRIDE) % self._SPARE
        window = self._drawn[self._start :][: self.x.size]
        if self._is_correlated:
            np.multiply(window, 0.01, self.x)
            self.x += self._drawn[: self.x.size]
        else:
            self.x[:] = window


class CheckedMethods(Placement, ABC):
    """Checks and times the `chosen` methods, on the host or on a GPU."""

    settling_s = 0.0  # what the last `measure` took before its timed calls, on the slowest rank
    _prefix: str  # of the cases
    _chosen: Sequence[Method]

    @silenced()
    def measure(self, n: int) -> None:
        """Time each method on n entries; collective."""
        self._timer.budget_s /= len(self._chosen)
        self.settling_s = 0.0
        n = max(n, MIN_ENTRIES)
        for method in self._chosen:
            if self._is_new(case := f"{self._prefix}{method.title}, {n:,}"):
                gc.collect()  # the last method's state, which may be several times the vector
                self.settling_s += self._measure(case, method, n)

    @abstractmethod
    def _measure(self, case: str, method: Method, n: int) -> float:
        """Time one method, and return the seconds that it took to get ready."""

    def _check(
        self, case: str, call: Call, noise: Noise, form: Callable[[], str], *, mixes: bool
    ) -> None:
        """Take a step, and raise unless a sample of its result is right."""
        sample = noise.x[:: max(1, noise.x.size // _CHECKED_ENTRIES)]
        if mixes:  # its result depends on the last one
            noise.rewrite()
            call()
        last = to_host(sample.copy()).astype(np.float64)
        noise.rewrite()
        given = to_host(sample.copy()).astype(np.float64)
        call()
        result = to_host(sample.copy()).astype(np.float64)
        means = self._comm.allreduce(np.array([given, last, result]), "mean")
        mean = means[0]
        if mixes and form() == "changes":  # gossip tracks the mean, and moves the ranks toward it
            way = mean - given
            own = [((result - given) * way).sum(), np.square(way).sum()]
            moved, whole = self._comm.gather_vectors(own).sum(axis=0)
            is_kept = _is_running_mean(means[1], means[2], mean)
            self._expect(case, bool(is_kept and moved > _MIN_MIXING * whole))
            return
        checksums = self._comm.gather_scalars(zlib.crc32(result.tobytes()))
        is_near = _cosine(result, mean) > _MIN_COSINES[form()]
        self._expect(case, bool(is_near and len(set(checksums)) == 1))


class Methods(CheckedMethods):
    """Times methods on vectors of float32 on the host; creation is collective.

    The caller is to run this rank's kernels with `own_threads`.
    """

    _prefix = PREFIX

    def __init__(self, comm: Communicator, timer: Timer, chosen: Sequence[Method]) -> None:
        super().__init__(comm, timer, gpu=False)
        self._chosen = chosen
        cores = max(1, cores_per_rank(comm.node_size))
        # By default OpenMP takes all cores that a rank may run on, also those of other ranks.
        self.own_threads = rank_threads() if requested_threads() else min(rank_threads(), cores)
        own = [self.own_threads, rank_threads(), cores]
        of_ranks = comm.gather_vectors(own).astype(int)
        self._threads = of_ranks[:, 0]
        self._default_threads = of_ranks[:, 1]
        self._cores = of_ranks[:, 2]

    def notes(self) -> list[str]:
        """Return what a reader must know about the threads."""
        fewest, most = self._threads.min(), self._threads.max()
        notes = []
        if fewest < most:
            notes.append(f"The methods had {fewest} to {most} threads; their rows name the fewest.")
        if (self._threads < self._default_threads).any():
            notes.append(f"The methods kept to a rank's cores, as with OMP_NUM_THREADS={fewest}.")
        if (cores := self._cores.min()) >= 2 * most:
            notes.append(f"The methods left cores idle; try OMP_NUM_THREADS={cores}.")
        return notes

    def _measure(self, case: str, method: Method, n: int) -> float:
        from mpi4py import MPI

        began = time.perf_counter()
        noise = Noise(n, self._rng, is_correlated=method.is_correlated)
        x = noise.x
        averagers = {EXACT: Averager(self._comm), OURS: Averager(self._comm, method=method.name)}
        calls = {name: step_of(average, x) for name, average in averagers.items()}
        form = partial(last_encoding, averagers[OURS])
        settle(calls[OURS], noise, form, method.form)
        self._check(case, calls[OURS], noise, form, mixes=method.name == "gossip")
        sent = {name: self._bytes_of(call, noise) for name, call in calls.items()}
        preparing = self._timer.slowest(time.perf_counter() - began)

        forms = []

        def before() -> None:
            forms.append(form())
            noise.rewrite()

        library = {LIBRARY: partial(MPI.COMM_WORLD.Allreduce, MPI.IN_PLACE, x)}
        rows = self._timer.case(case, calls, library, moved=x.nbytes, before=before)
        timed_forms = dict.fromkeys(forms[len(rows) :])  # the first turn warms up
        for name, row in rows.items():
            row.bus_bandwidth = (2 - 2 / self._comm.size) * row.bytes / row.median_s
            row.sent_bytes = sent.get(name)
            row.form = ", ".join(timed_forms) if name == OURS else "dense"
            row.threads = 1 if row.baseline else int(self._threads.min())
        return preparing

    def _bytes_of(self, call: Call, noise: Noise) -> float:
        """Return the most that a rank sends in a usual step."""
        sent = []
        for _ in range(_COUNTED_STEPS):
            noise.rewrite()
            before = self._comm.traffic.bytes_sent
            call()
            sent.append(self._comm.traffic.bytes_sent - before)
        return float(self._comm.gather_scalars(float(np.median(sent))).max())


def _is_running_mean(last: Any, now: Any, mean: Any) -> bool:
    """Return whether `now` lies on the way from `last` to `mean`, and has left `last`."""
    lag, way = now - mean, last - mean
    weight = (lag * way).sum() / np.square(way).sum()
    return bool(-1e-3 <= weight < _MAX_SMOOTHING and abs(lag - weight * way).max() <= 1e-3)


def _cosine(first: Any, second: Any) -> float:
    norms = np.sqrt(np.square(first).sum() * np.square(second).sum())
    return float((first * second).sum() / norms) if norms else 0.0


def step_of(average: Averager, gradients: Any) -> Call:
    """Return a step in place. That of gossip also mixes parameters, which no optimizer changes."""
    if not engine_of(average).method.tracks:
        return partial(average, gradients, out=gradients)
    params = [one.copy() for one in gradients] if isinstance(gradients, list) else gradients.copy()
    for one in params if isinstance(params, list) else [params]:
        one.fill(1)

    def step() -> None:
        average.gradients(gradients, at=params, out=gradients)
        average(params, out=params)

    return step


def last_encoding(average: Averager) -> str:
    """Return that of the last step, which is the same on all ranks."""
    return sending_of(engine_of(average)).encoding


def settle(call: Call, noise: Noise, form: Callable[[], str], expected: str) -> None:
    """Take steps until the form has long been the expected one, or is certain not to change."""
    in_a_row = 0
    for _ in range(_MAX_STEPS):
        noise.rewrite()
        call()
        in_a_row = in_a_row + 1 if form() == expected else 0
        if in_a_row == _SETTLED_STEPS or form() == "dense":
            return
