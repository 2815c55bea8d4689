"""Times the library's sum, the exact one and the rounded one, on copies of a program's data.

The trials take a few sums early in a run, and copies of at most 16 MB. If these had far more or far
fewer zeros than the sums of the whole run, the profile gives no figure for a tolerance. An emulated
link does not slow the library, so there the profile judges only the tolerance.
"""

import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from time import perf_counter
from typing import Any, Literal

import numpy as np
from mpi4py import MPI

from paropt_hpc.accel.profile_records import TRIED_RTOL, Kind, Times, Volume
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.rounded_entries import BLOCK, is_rounded
from paropt_hpc.comm.core.zero_skipping import ZeroSkipping

Spelling = Literal["buffer", "array", "tensor"]

# The sums of a kind that get a trial. The gaps vary, to meet arrays that take turns.
_TURNS = 2, 7, 24, 81, 250
_MAX_REPEATED = 12  # trials on a handle, after which only a new kind gets one
MAX_TRIALS = 32  # of a process, which may make new communicators without end
_MAX_BYTES = 8_000_000  # of the term, and of the result
_PIECES = 64  # of a longer term, from all over it
_MAX_PAUSE = 2e-3  # seconds; a link has recovered by then
_MAX_BYTE_SHARE = 0.9  # of the exact sum's, for a sum that counts as rounded

_begun = count()


class Schedule:
    """Picks the sums of one handle that get a trial, by what is the same on all its ranks."""

    def __init__(self) -> None:
        self._seen: Counter[Kind] = Counter()
        self._trials = 0
        self.last_end = 0.0  # of a sum of the program; it has no part in the choice

    def is_due(self, kind: Kind) -> bool:
        """Count a sum, and return whether it gets a trial."""
        self._seen[kind] += 1
        is_due = self._seen[kind] in (_TURNS if self._trials < _MAX_REPEATED else _TURNS[:1])
        self._trials += is_due
        return is_due


class Sum:
    """A sum of vectors that is taken under ``--profile``. Methods are collective by default."""

    def __init__(
        self, comm: Communicator, source: Any, out: Any, rtol: float, spelling: Spelling
    ) -> None:
        self.comm = comm
        self.source = source
        self.out = out
        self.rtol = rtol
        self.spelling = spelling
        nodes = comm.shape.nodes
        form = comm.size, spelling, source.dtype.char, source.nbytes.bit_length()
        has_tolerance = is_rounded(source.size, source.dtype, nodes, rtol)
        self.kind = Kind(form, nodes, has_tolerance, bool(comm.network))
        self._term_bytes = 0
        self._schedule = comm.transport.cached(Schedule)

    def prepare(self) -> Times | None:
        """Do what needs the term, which the sum may overwrite; return a trial if one was due."""
        if self.kind.has_tolerance:
            self._term_bytes = self._least_bytes(self.source)
        if not self._schedule.is_due(self.kind):
            return None
        return _trial(self, min(perf_counter() - self._schedule.last_end, _MAX_PAUSE))

    @property
    def tried_bytes(self) -> int:
        """Those of the array that a trial sums; local."""
        return int(sample_of(self.source).nbytes)

    def run(self) -> None:
        """Compute the program's result."""
        self.comm.allreduce(self.source, "sum", "auto", self.out, self.rtol or None)
        self._schedule.last_end = perf_counter()

    def counters(self) -> tuple[int, int]:
        """Return the bytes that this rank has sent so far, and those that it has skipped; local."""
        lane = self.comm.transport.lane
        return self.comm.traffic.bytes_sent, lane.native.skipped_bytes() if lane else 0

    def volume(self, sent: int, skipped: int) -> tuple[Volume, bool]:
        """Return the bytes of the sum, given this rank's, and whether rounding has saved any.

        Other ranks carry other parts of the array, so their zeros count as well.
        """
        shape, nbytes = self.comm.shape, self.source.nbytes
        if shape.nodes == 1:
            return Volume(nbytes), False
        # A partial sum has no more zeros than its terms, so an exact ring sends at least this.
        least = self._term_bytes + self._least_bytes(self.out) if self.kind.has_tolerance else 0
        own = np.array([sent, skipped, least], float)
        mean_sent, mean_skipped, least = self.comm.allreduce(own, "mean").tolist()
        filled = least / 2
        if not self.kind.has_tolerance:
            filled = nbytes * mean_sent / (mean_sent + mean_skipped) if mean_skipped else nbytes
        hops = (shape.nodes if shape.shares_memory else shape.ranks) - 1
        has_saved = mean_sent < _MAX_BYTE_SHARE * hops * least / shape.ranks
        return Volume(nbytes, filled, sent, skipped, mean_sent, mean_skipped), has_saved

    def _least_bytes(self, vector: Any) -> int:
        """Return the bytes of a vector without the zeros that an exact sum may skip too."""
        lane = self.comm.transport.lane
        if lane is None or lane.skipping is ZeroSkipping.NEVER:
            return int(vector.nbytes)
        return 4 * int(np.count_nonzero(vector.view(np.uint32)))


def sample_of(vector: Any) -> Any:
    """Return a view of a vector as one row, or of pieces of a long one, in whole blocks."""
    if vector.nbytes <= _MAX_BYTES:
        return vector[None]
    stride = vector.size // _PIECES // BLOCK * BLOCK
    length = _MAX_BYTES // vector.itemsize // _PIECES // BLOCK * BLOCK
    return vector[: _PIECES * stride].reshape(_PIECES, stride)[:, :length]


def _trial(summed: Sum, pause: float) -> Times | None:
    comm, sample = summed.comm, sample_of(summed.source)
    own = [next(_begun) >= MAX_TRIALS, summed.out is summed.source]
    is_spent, in_place = comm.allreduce(np.array(own, np.int32), "max")
    if is_spent:
        return None
    term = np.empty(sample.size, sample.dtype)
    out = term if in_place else np.empty_like(term)
    refill = partial(_refill, term.reshape(sample.shape), sample, pause)
    timed = partial(_timed, comm, refill, 5 if term.nbytes < _MAX_BYTES // 4 else 3)
    exact, exact_bytes = timed(partial(comm.allreduce, term, out=out))
    library = rounded = exact
    rtol = summed.rtol if summed.kind.has_tolerance else float(TRIED_RTOL)
    if is_rounded(term.size, term.dtype, comm.shape.nodes, rtol):
        rounded, rounded_bytes = timed(partial(comm.allreduce, term, out=out, rtol=rtol))
        if rounded_bytes >= _MAX_BYTE_SHARE * exact_bytes:  # then any gain is noise
            rounded = max(rounded, exact)
    if not summed.kind.is_emulated:
        with np.errstate(all="ignore"):  # the program may have made an overflow an error
            library, _ = timed(_library_sum(comm.transport.mpi, term, out, summed.spelling))
    return Times(library, exact, rounded)


def _refill(term: Any, sample: Any, pause: float) -> None:
    """Take as long as the program between its sums: a link that has rested lets a burst through."""
    end = perf_counter() + pause
    np.copyto(term, sample)
    while perf_counter() < end:  # a core that sleeps would wake up slower than the program's
        pass


def _library_sum(mpi: MPI.Intracomm, term: Any, out: Any, spelling: Spelling) -> Callable[[], Any]:
    if spelling == "buffer":
        return partial(mpi.Allreduce, MPI.IN_PLACE if out is term else term, out)
    if spelling == "tensor":
        term = sys.modules["torch"].from_numpy(term)
    return partial(mpi.allreduce, term)


def _timed(
    comm: Communicator, refill: Callable[[], None], repeats: int, call: Callable[[], Any]
) -> tuple[float, float]:
    """Return the median seconds of a call as a mean over the ranks, and their mean bytes."""
    sent, seconds = comm.traffic.bytes_sent, []
    for _ in range(1 + repeats):  # the first one makes connections and buffers
        refill()
        comm.barrier()
        began = perf_counter()
        call()
        seconds.append(perf_counter() - began)
    figures = comm.allreduce(np.array([comm.traffic.bytes_sent - sent, *seconds[1:]]), "mean")
    return float(sorted(figures[1:])[repeats // 2]), float(figures[0])
