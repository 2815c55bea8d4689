"""A user's whole run with an `Averager`, through the public API, with the same bits everywhere.

The loop is SGD on a noisy quadratic. It has only elementwise operations that IEEE 754 rounds
correctly, and its noise is a hash. So no processor, BLAS or version of NumPy changes a bit.
"""

import math
import zlib
from contextlib import closing
from functools import cache
from typing import NamedTuple

import numpy as np
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager, Checkpointer

WORLD = MPI.COMM_WORLD
RATE = 0.125
POOL = 1 << 17  # numbers, from which all noise is cut
STRIDE = 61  # between the entries that a `Call` keeps


class Form(NamedTuple):
    shape: tuple[int, ...]
    unit: float  # of the gradient
    order: str = "C"


# The matrix is long enough for the ring, and for being sent from where it is.
MODEL = {
    "matrix": Form((96, 350), 1.0),
    "vector": Form((9_001,), 1 / 64),
    "columns": Form((30, 41), 32.0, "F"),
    "bias": Form((7,), 1.0),
    "late": Form((5, 101), 4.0),  # None until its stage
}


class Call(NamedTuple):
    """What a rank has passed and received; of each array only some entries."""

    stage: str
    kind: str  # "step", "bad step", "finish" or "at rest"
    samples: int
    given: dict[str, np.ndarray]
    result: dict[str, np.ndarray]
    checksum: int  # of the whole result
    bytes_sent: int


@cache
def pool(dtype):
    """Return numbers in [-2, 2), most of them small, by SplitMix64."""
    bits = np.arange(1, POOL + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB):
        bits = (bits ^ (bits >> np.uint64(shift))) * np.uint64(factor)
    uniform = (bits >> np.uint64(11)).astype(np.float64) / 2.0**52 - 1
    return (uniform * uniform * uniform * 2).astype(dtype)


def noise(name, dtype, *key):
    size = math.prod(MODEL[name].shape)
    first = zlib.crc32(repr((name, *key)).encode()) % (POOL - size)
    return pool(dtype)[first : first + size].reshape(MODEL[name].shape)


def template():
    """Return the arrays of a step of gradients, for ``like=``."""
    arrays = {name: np.zeros(form.shape, "float32") for name, form in MODEL.items()}
    return arrays | {"loss": np.zeros((), "float32")}


def excerpt(arrays):
    return {name: one.flat[::STRIDE] for name, one in arrays.items() if one is not None}


def checksum_of(arrays):
    checksum = 0
    for name, one in arrays.items():
        if one is not None:
            checksum = zlib.crc32(f"{name} {one.dtype} {one.shape}".encode(), checksum)
            checksum = zlib.crc32(one.tobytes(), checksum)
    return checksum


class Loop:
    """The program of one rank, from its start to its end. `calls` receives what it averages."""

    def __init__(self, comm, case, calls, stage="start"):
        self.comm = comm
        self.dtype = case.dtype
        self.drift = case.drift
        self.calls = calls
        self.average = Averager(comm, **case.options)
        self.gossips = gossips(case.options)
        self.tracks = case.options.get("method") == "gossip"
        self.stage = stage
        self.params = {
            name: np.zeros(one.shape, case.dtype, one.order) for name, one in MODEL.items()
        }
        self.steps = 0
        self.has_late = False

    def save(self, folder):
        with closing(Checkpointer(folder, self.average)) as checkpointer:
            checkpointer.save([self.params, self.steps, self.has_late])

    def restore(self, folder):
        with closing(Checkpointer(folder, self.average)) as checkpointer:
            state = checkpointer.restore([self.params, self.steps, self.has_late])
        self.params, self.steps, self.has_late = state

    def gradients(self):
        """Return those of the next batch, and its loss."""
        found = {}
        for name, form in MODEL.items():
            optimum = noise(name, self.dtype, "optimum") * (1 + self.drift * self.steps)
            error = self.params[name] - optimum
            error += noise(name, self.dtype, self.comm.rank, self.steps)
            found[name] = np.asarray(error * form.unit, order=form.order)
        found["loss"] = np.array(math.fsum(x * x for x in found["bias"].tolist()), self.dtype)
        return self.in_use(found)

    def in_use(self, arrays):
        return arrays | ({} if self.has_late else {"late": None})

    def call(self, kind, arrays, samples=None):
        """Average in place in every other step."""
        given = excerpt(arrays)
        function = self.average.finish if kind == "finish" else self.average
        before = self.comm.traffic.bytes_sent
        result = function(arrays, out=arrays if self.steps % 2 else None, samples=samples)
        sent = self.comm.traffic.bytes_sent - before
        own = 1 if samples is None else np.ravel(samples)[0]
        # Which entries of a bad step's mean are NaN, and with which sign, is not defined.
        checksum = is_finite(result) if kind == "bad step" else checksum_of(result)
        self.calls.append(Call(self.stage, kind, own, given, excerpt(result), int(checksum), sent))
        return result

    def step(self, gradients=None, samples=None, kind="step"):
        """Skip a gradient that is not finite. Gossip has no weights."""
        gradients = gradients or self.gradients()
        if self.tracks:
            del gradients["loss"]
            at = self.in_use(self.params)
            alone = self.after_own_step(gradients)
            gradients = self.average.gradients(gradients, at=at)
        elif not self.gossips:
            gradients = self.call(kind, gradients, samples)
        if (kind == "step" and not self.tracks) or is_finite(gradients):
            for name, form in MODEL.items():
                if gradients[name] is not None:
                    self.params[name] -= RATE / form.unit * gradients[name]
        if self.gossips:
            self.mix("step")
        if self.tracks:
            self.calls[-1] = self.calls[-1]._replace(given=alone)
        self.steps += 1

    def after_own_step(self, gradients):
        """Return what tracked gossip keeps the mean of, until a restart or a bad step comes."""
        if self.stage not in ("start", "samples"):
            return {}
        used = (name for name, one in gradients.items() if one is not None)
        return excerpt({x: self.params[x] - RATE / MODEL[x].unit * gradients[x] for x in used})

    def mix(self, kind):
        mixed = self.call(kind, self.in_use(self.params))
        self.params |= {name: one for name, one in mixed.items() if one is not None}

    def run(self, steps):
        for _ in range(steps):
            self.step()


def gossips(options):
    return "topology" in options or options.get("method") == "gossip"


def is_finite(arrays):
    return all(np.isfinite(one).all() for one in arrays.values() if one is not None)


def with_samples(loop):
    """The first rank has none. In the second step, the ranks know the total."""
    rank, size = loop.comm.rank, loop.comm.size
    loop.step(samples=3 * rank)
    loop.step(samples=(rank + 1, size * (size + 1) // 2))


def with_late_array(loop):
    """Without gossip, the last rank has it a step before the others."""
    loop.has_late = loop.gossips or loop.comm.rank == loop.comm.size - 1
    loop.run(1)
    loop.has_late = True
    loop.run(1)


def with_finish(loop):
    """Plain mixing then also gets the equal parameters, which must stay at rest."""
    if loop.tracks:
        loop.mix("finish")
    elif loop.gossips:
        loop.mix("finish")
        loop.mix("at rest")
    else:
        loop.call("finish", loop.gradients(), samples=loop.comm.rank + 1)
    loop.run(2)


def with_bad_step(loop, rank=1, name="matrix", value=np.inf):
    """One rank's gradient is far too large, and one of its entries is not finite."""
    gradients = loop.gradients()
    if loop.comm.rank == rank:
        gradients[name] *= 1024
        gradients[name].flat[5] = value
    loop.step(gradients, kind="bad step")
    loop.run(2)


def after_checkpoint(loop):
    """This bad step finds the ranks alert."""
    loop.run(1)
    with_bad_step(loop, 0, "vector", np.nan)


STAGES = {
    "samples": with_samples,
    "late array": with_late_array,
    "finish": with_finish,
    "bad step": with_bad_step,
}


class Case(NamedTuple):
    """A run. `nodes` has the node of each rank, and `fewer` the ranks that a later job gets."""

    options: dict
    nodes: tuple[int, ...]
    fewer: int
    first_steps: int = 5
    dtype: str = "float32"
    drift: float = 0.0  # of the optimum in a step, which makes a part of the gradient last


def communicator_for(nodes):
    """Return one of the first ranks, and None on the others; collective."""
    part = WORLD.Split(0 if WORLD.rank < len(nodes) else MPI.UNDEFINED)
    return None if part == MPI.COMM_NULL else placed(part, nodes[WORLD.rank])


def calls_of(case, communicators, folder):
    """Return this rank's calls in three jobs, of which two resume from the checkpoint of the first.

    `communicators` gives the result of `communicator_for`. It is collective.
    """
    calls = []
    comm, smaller = communicators(case.nodes), communicators(case.nodes[: case.fewer])
    if comm is None:
        return calls
    loop = Loop(comm, case, calls)
    loop.run(case.first_steps)
    for loop.stage, take in STAGES.items():
        take(loop)
    loop.save(folder)
    loop.stage = "uninterrupted"
    after_checkpoint(loop)
    for stage, ranks in ("same ranks", comm), ("fewer ranks", smaller):
        if ranks is not None:
            loop = Loop(ranks, case, calls, stage)
            loop.restore(folder)
            after_checkpoint(loop)
    return calls
