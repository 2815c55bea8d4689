"""How fast a rank would encode and decode, for the predictions of a report; local."""

import math
import sys
import weakref
from contextlib import nullcontext
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.affinity import binding_advice, cores_per_rank, requested_threads
from paropt_hpc.averaging.engine import Engine
from paropt_hpc.comm import Communicator
from paropt_hpc.compress.whole import why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.quantized.quantizer import RATE, SURGE
from paropt_hpc.kernels import backend, device, few_bits
from paropt_hpc.kernels.gpu import creation

ONE_CORE_SECONDS = 2e-9  # per entry, for quantizing and decoding
_BITS = 4
_ON_GPU = -1  # in the place of a number of threads
_MIN_ENTRIES = 1 << 16  # too few for threads, but enough to outweigh the calls
_MAX_BYTES = 1 << 24
_PASSES = 4  # the first one maps the memory and starts the threads
_MAX_SECONDS = 0.1  # after which no further pass begins
_ASSUMED = (
    "the predictions assume that one core encodes in 2 ns per entry, since a rank could not time "
    "the native kernels; if they are not loaded, it takes far longer, so see paropt info"
)

# For each engine, the seconds per entry by the length and dtype of the scratch, and the threads.
_timed: "weakref.WeakKeyDictionary[Engine, dict[tuple[Any, ...], float]]"
_timed = weakref.WeakKeyDictionary()


class CodecSpeed(NamedTuple):
    """The seconds per entry that a rank needs for each kind of work, and where they come from."""

    quantizing: float = ONE_CORE_SECONDS  # with decoding
    selecting: float = ONE_CORE_SECONDS / 2  # by Top-k
    rounding: float = ONE_CORE_SECONDS / 2  # within a tolerance
    threads: int = 0  # with which it was timed; 0 if it was not, and -1 on a GPU
    cores: int = 0  # of that rank; 0 if another binding would give it more

    @classmethod
    def of_slowest(cls, rows: NDArray[np.float64]) -> "CodecSpeed":
        """Return what holds up a step, given the fields of each rank as a row."""
        quantizing, selecting, rounding = rows[:, :3].max(axis=0).tolist()
        # A rank that has assumed its speed may be the slowest of all.
        slowest = rows[:, 0].argmax() if rows[:, 3].all() else rows[:, 3].argmin()
        threads, cores = map(int, rows[slowest, 3:])
        return cls(quantizing, selecting, rounding, threads, cores)

    @property
    def remark(self) -> str:
        """What a prediction rests on."""
        if not self.threads:
            return _ASSUMED
        if self.threads == _ON_GPU:
            return "the encoding was timed on the GPU"
        text = f"the encoding was timed with {self.threads} thread{'s' * (self.threads > 1)}"
        if self.cores and not self.threads <= self.cores < 2 * self.threads:
            text += f", but a rank has cores for {self.cores}, so try OMP_NUM_THREADS={self.cores}"
        return text


def own_coding(engine: Engine) -> CodecSpeed:
    """Return this rank's speed for the arrays of an engine; only the first call times it."""
    comm, packing = engine.comm, engine.packing
    if not packing.is_on_host and may_compress(comm, packing.size):
        return _on_gpu(engine)
    # Loading the kernels would load OpenMP, which fixes its settings for the whole process.
    native = sys.modules.get("paropt_hpc._native")
    if native is None or backend.name() != "native" or not may_compress(comm, packing.size):
        return CodecSpeed()
    share = packing.size // comm.shape.node_size
    dtype = np.dtype(np.float64 if packing.dtype.itemsize == 8 else np.float32)
    entries = min(max(share, _MIN_ENTRIES), _MAX_BYTES // dtype.itemsize)
    threads = native.openmp_threads()
    known = _timed.setdefault(engine, {})
    if (key := (entries, dtype, threads)) not in known:
        try:
            known[key] = _seconds_per_entry(entries, dtype)
        except (ConfigError, MemoryError):  # an exact mean needs neither these kernels nor memory
            return CodecSpeed()
    cores = cores_per_rank(comm.node_size)
    # Top-k and rounding take about half as long, if they get the threads too. Top-k needs a longer
    # vector for that, and a collective needs the user's request.
    threaded = known[key] / 2
    serial = threaded if threads == 1 else max(threaded, ONE_CORE_SECONDS / 2)
    selecting = threaded if share >= 2 * native.entries_per_thread() else serial
    rounding = threaded if requested_threads() > 1 and threads <= cores else serial
    is_bound = bool(binding_advice(comm.node_size))
    return CodecSpeed(known[key], selecting, rounding, threads, 0 if is_bound else cores)


def _on_gpu(engine: Engine) -> CodecSpeed:
    packing = engine.packing
    entries = min(packing.size, _MAX_BYTES)  # beyond the GPU's cache
    known = _timed.setdefault(engine, {})
    try:
        with device.selected(packing.near([])):
            seconds = known.get(key := (entries,)) or _seconds_per_entry(
                entries, packing.dtype, creation
            )
    except RuntimeError:  # the GPU is full
        return CodecSpeed()
    known[key] = seconds
    return CodecSpeed(seconds, seconds, ONE_CORE_SECONDS / 2, _ON_GPU)  # only the host rounds


def may_compress(comm: Communicator, entries: int) -> bool:
    """Return whether there is a link, and a vector that is long enough to be encoded for it."""
    return comm.shape.nodes > 1 and not why_whole(entries, comm.size)


def _seconds_per_entry(entries: int, dtype: np.dtype[Any], xp: Any = np) -> float:
    """Time the passes of a quantized step between two nodes; more nodes need about as long."""
    noise = np.random.default_rng(0).standard_normal(_MIN_ENTRIES).astype(dtype)
    values = xp.asarray(np.resize(noise, entries))
    square = xp.zeros(few_bits.padded(entries), np.uint16)
    size = few_bits.nbytes(entries, _BITS)
    messages = xp.empty(2 * size, np.uint8)
    shortest = math.inf
    first = perf_counter()
    for _ in range(_PASSES):
        began = perf_counter()
        with nullcontext() if xp is np else device.step(values):
            few_bits.encode(values, None, square, _BITS, messages[:size])
            messages[size:] = messages[:size]
            few_bits.decode(messages, square, _BITS, RATE, values, surge=SURGE)
        ended = perf_counter()
        shortest = min(shortest, ended - began)
        if ended - first > _MAX_SECONDS:
            break
    return shortest / entries
