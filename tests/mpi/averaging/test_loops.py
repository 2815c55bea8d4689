"""Every method of `Averager` in ordinary loops: it ends near the dense run, or it warns.

A new method is a line of METHODS. Only the first node has two ranks, so that 3 ranks form two
unequal nodes, and 6 ranks five, from where on Top-k takes another scheme.
"""

import ctypes
import multiprocessing
import os
import pickle
from contextlib import ExitStack
from functools import cache, partial
from unittest import mock

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed
from whole_step import step_of

from paropt_hpc import Averager

pytestmark = pytest.mark.mpi(min_size=3)

METHODS = {
    "dense": {},
    **{f"method {name}": {"method": name} for name in ("topk", "quantized", "gossip")},
    "top-k by nodes": {"density": 0.04, "bits": 2, "hierarchical": True},
    "top-k": {"density": 0.04, "bits": 2},
    "top-k of whole values by nodes": {"density": 0.2, "hierarchical": True},
    "top-k of whole values": {"density": 0.2},
    **{f"{bits} bits": {"bits": bits} for bits in (0.25, 0.5, 1, 2, 3, 4, 8)},
    "gossip": {"topology": "ring"},
    "gossip with one peer": {"topology": "one-peer-exponential"},
    "gossip with overlap": {"topology": "ring", "overlap": True},
    "4-bit gossip by nodes": {"topology": "mesh", "bits": 4, "hierarchical": True},
    "pairwise gossip": {"topology": "ring", "hierarchical": True, "pairwise_weights": True},
    "exact gossip": {"topology": "ring", "exact": True},
    "exact 4-bit gossip": {"topology": "mesh", "bits": 4, "hierarchical": True, "exact": True},
}

WORLD, SHAPE = MPI.COMM_WORLD, (2, 50, 50)
# The manual asks for 20 / density steps. Below one bit, entries wait longer still.
STEPS, STEPS_BELOW_ONE_BIT = 600, 1800
EVENT = 110  # a step after every warm-up
NEAR = 1.5  # times the error of the dense run


def unequal_nodes():
    return placed(WORLD, max(0, WORLD.rank - 1))


@cache
def noise(step):
    return np.random.default_rng([step, WORLD.rank, 1]).standard_normal(SHAPE, np.float32)


class Fit:
    """SGD on a noisy quadratic of two arrays. The second has gradients `unit` times as large."""

    def __init__(self, comm, options, steps, seed=99, unit=1.0):
        self.options, self.gossips = options, "topology" in options or "gossip" in options.values()
        self.tracks = "gossip" in options.values()
        self.average, self.steps = Averager(comm, **options), steps
        self.optimum = np.random.default_rng(seed).standard_normal(SHAPE, np.float32)
        self.x, self.units = 0 * self.optimum, np.float32([1, unit])[:, None, None]

    def gradient(self, step):
        return self.units * (self.x - self.optimum + noise(step))

    def update(self, step, gradient, limit=None):
        """Skip a gradient that is not finite, and clip to `limit`. Gossip does so on each rank."""
        if self.tracks:
            gradient = np.array(self.average.gradients(list(gradient), at=list(self.x)))
        elif not self.gossips:
            gradient = np.array(self.average(list(gradient)))
        if limit:
            self.average.note_clipping(factor := min(1, limit / np.linalg.norm(gradient)))
            gradient *= factor
        if np.isfinite(gradient).all():
            self.x -= 15 / self.steps * min(1, 2 - 2 * step / self.steps) / self.units * gradient
        if self.gossips:
            self.x = np.array(self.average(list(self.x)))

    def run(self, first=0, last=None, factor=1):
        for step in range(first, last or self.steps):
            self.update(step, factor * self.gradient(step))
        return self

    def errors(self):
        x = self.average.finish(list(self.x)) if self.gossips else self.x
        return np.sqrt(np.mean((x - self.optimum) ** 2, axis=(1, 2)))


def skipped_step(new):
    fit = new().run(0, EVENT)
    gradient = fit.gradient(EVENT) * (1 if fit.gossips else 1e8)  # as with too large a loss scale
    if WORLD.rank == 1:
        gradient[0, 0, 0] = np.inf
    fit.update(EVENT, gradient)
    return fit.run(EVENT + 1).errors()


def outlier(new):
    """Plain mixing gets one so large that its rounding counts, and a higher rate to recover."""
    fit = new().run(0, EVENT)
    size, haste = (1e8, 20) if fit.gossips and not fit.tracks else (1000, 1)
    fit.run(EVENT, EVENT + 1, size if WORLD.rank == 1 else 1).run(EVENT + 1, EVENT + 70, haste)
    return fit.run(EVENT + 70).errors()


def unlike_scales(new):
    return new(unit=0.01).run().errors()


def late_array(new):
    return new().run(0, EVENT, np.float32([1, 0])[:, None, None]).run(EVENT).errors()


def clipping(new):
    """The limit stays above the norm of an exact mean. At this low rate, lost progress shows."""
    fit = new()
    variance = fit.x.size / (1 if fit.gossips else WORLD.size)
    for step in range(fit.steps):
        norm = float(np.sum((fit.x - fit.optimum) ** 2) + variance) ** 0.5
        fit.update(step, fit.gradient(step) / 4, limit=1.1 * norm / 4)
    return fit.errors()


def two_models(new):
    fits = new(), new(seed=98)
    for step in range(fits[0].steps):
        for fit in fits:
            fit.run(step, step + 1)
    return np.concatenate([fit.errors() for fit in fits])


def pickled_state(new):
    old, resumed = new().run(0, EVENT), new()
    resumed.x, state = pickle.loads(pickle.dumps((old.x, old.average.state_dict())))
    resumed.average.load_state_dict(state)
    first, second = (fit.run(EVENT, EVENT + 5).x for fit in (old, resumed))
    assert all(WORLD.allgather(np.array_equal(first, second)))
    return resumed.run(EVENT + 5).errors()


def fork(new):
    """A worker runs its own parallel loop, after a mean that is long enough for two threads."""
    openmp, fit = ctypes.CDLL("libgomp.so.1"), new().run(0, EVENT)
    loop = partial(openmp.GOMP_parallel, ctypes.CDLL(None).getpid, None, 2, 0)
    worker = multiprocessing.get_context("fork").Process(target=loop)
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, PAROPT_FORCE_THREADS="1"))  # on any cores
        stack.callback(openmp.omp_set_num_threads, openmp.omp_get_max_threads())
        openmp.omp_set_num_threads(2)
        average = Averager(stack.enter_context(unequal_nodes()), **fit.options)
        step_of(average, np.tile(noise(0), 60))
        worker.start()
        stack.callback(worker.kill)
        worker.join(20)
    assert set(WORLD.allgather(worker.exitcode)) == {0}
    return fit.run(EVENT).errors()


# Each with a word of the warning that may excuse a poor result.
LOOPS = {
    skipped_step: None,
    outlier: "drift",
    unlike_scales: None,
    late_array: None,
    clipping: "clipping",
    two_models: None,
    pickled_state: None,
    fork: None,
}
WARNING_ROWS = ("exact gossip", outlier), ("top-k by nodes", clipping)


@cache
def dense_errors(loop, steps):
    return errors_of(loop, {}, steps)


def errors_of(loop, options, steps):
    with unequal_nodes() as comm:
        return loop(partial(Fit, comm, options, steps))


def cases():
    """Yield all rows on two nodes. On five, only Top-k and gossip take other paths."""
    is_on_five_nodes = WORLD.size > 5
    for number, (method, options) in enumerate(METHODS.items()):
        if is_on_five_nodes and not {"method", "hierarchical"} & options.keys():
            continue
        in_turn = list(LOOPS)[number % len(LOOPS)]
        for loop in LOOPS:
            warns = (method, loop) in WARNING_ROWS and not is_on_five_nodes
            if "method" in options or loop is in_turn or warns:
                yield method, loop
            elif not is_on_five_nodes:
                yield pytest.param(method, loop, marks=pytest.mark.slow)


@pytest.mark.medium
@pytest.mark.ranks(3)
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize(("method", "loop"), list(cases()))
def test_it_ends_near_the_dense_run_or_warns(method, loop, caplog):
    options = METHODS[method]
    steps = STEPS if options.get("bits", 1) >= 1 else STEPS_BELOW_ONE_BIT
    ratio = np.max(WORLD.allgather(errors_of(loop, options, steps) / dense_errors(loop, steps)))
    said = "".join(WORLD.allreduce(caplog.messages))
    warned = {word for word in LOOPS.values() if word and word in said}
    assert warned <= {LOOPS[loop]}, said
    assert ratio < NEAR or warned


def error_at_a_tuned_rate(options, rate, steps):
    """Fit the README's regression, in which all directions settle within a few steps."""
    rng, errors = np.random.default_rng(WORLD.rank), np.eye(200, 25, dtype="f4")
    with unequal_nodes() as comm:
        average = Averager(comm, **options)
        for _ in range(steps):
            x = rng.standard_normal((32, 200), "f4")
            update = rate * x.T @ (x @ errors) / 32
            errors -= average(update)
    return np.linalg.norm(errors)


@pytest.mark.ranks(3, gate=(6,))
@pytest.mark.parametrize("method", ["topk", "quantized"])
@pytest.mark.parametrize(("rate", "steps"), [(0.2, 66), (0.3, 75)])
def test_compression_keeps_up_at_a_tuned_rate(method, rate, steps):
    dense = error_at_a_tuned_rate({}, rate, 60)
    assert error_at_a_tuned_rate({"method": method}, rate, steps) < dense < 1e-3
