"""Time our code and its baselines in one run.

The candidates of a case take turns: each is timed once, then each again, so that other load on
the machine slows all of them alike. Inputs are rewritten before every timed call. Results are
medians and minima; a ratio compares medians of the same run. If the machine's limit for the same
bytes is known, every result is also given as a share of it.
"""

import math
import statistics
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

Call = Callable[[], object]


class Seconds(float):
    """The result of a candidate that has timed itself."""


def hot(call: Call, times: int = 7) -> Callable[[], Seconds]:
    """Return a call that times itself with data in the cache: the median of several in a row."""

    def run() -> Seconds:
        taken = []
        for _ in range(times):
            started = time.perf_counter()
            call()
            taken.append(time.perf_counter() - started)
        return Seconds(statistics.median(taken))

    return run


def in_a_row(call: Call, times: int, operations: int = 1) -> Call:
    """Return a call that times itself: the mean of several in a row, per operation in it."""

    def run() -> Seconds:
        started = time.perf_counter()
        for _ in range(times):
            call()
        return Seconds((time.perf_counter() - started) / (times * operations))

    return run


@dataclass
class Row:
    """One candidate in one case."""

    subject: str
    case: str
    candidate: str
    baseline: bool  # not our code
    median_s: float
    min_s: float
    bytes: int  # moved by the task at least, or the size of its input
    share_of_bandwidth: float | None = None  # time of the limit / median_s; None without a limit
    bits_per_index: float | None = None
    threaded_s: float | None = None  # the median with all threads of a rank, if it has several
    bus_bandwidth: float | None = None  # of a collective, in uncompressed bytes per second
    sent_bytes: float | None = None  # by a rank, in the cases with compression
    error: float | None = None  # with a tolerance: the largest, over the peak of its block
    form: str | None = None  # beside the methods of Averager: what was sent, as in `Report.form`
    threads: int | None = None  # likewise: those of the rank that had the fewest

    @property
    def work(self) -> str:
        """The case without its size."""
        return self.case.rpartition(", ")[0]

    @property
    def rate(self) -> float:
        """GB/s."""
        return self.bytes / self.median_s / 1e9

    @property
    def is_collective(self) -> bool:
        """Whether it belongs to the sweep of a collective."""
        return not self.is_kernel and self.form is None

    @property
    def is_kernel(self) -> bool:
        """Whether it sends nothing."""
        return self.bus_bandwidth is None

    @property
    def is_method(self) -> bool:
        """Whether its case is that of a method of `Averager` on the host."""
        return self.form is not None and not self.is_gpu_method

    @property
    def is_gpu_method(self) -> bool:
        """Whether its case is that of a method of `Averager` on GPUs."""
        return self.form is not None and self.case.startswith("GPU ")

    @property
    def bus_rate(self) -> float:
        """The bus bandwidth in GB/s, of the uncompressed bytes for all candidates of a case."""
        return (self.bus_bandwidth or 0) / 1e9

    @property
    def threaded_rate(self) -> float | None:
        """GB/s with all threads."""
        return self.threaded_s and self.bytes / self.threaded_s / 1e9

    @property
    def copy_rate(self) -> float | None:
        """GB/s of the limit."""
        return self.share_of_bandwidth and self.rate / self.share_of_bandwidth


def grouped(rows: Iterable[Row], key: Callable[[Row], str]) -> dict[str, list[Row]]:
    """Return the rows by a key, in their order."""
    groups: dict[str, list[Row]] = {}
    for row in rows:
        groups.setdefault(key(row), []).append(row)
    return groups


def compared(rows: list[Row]) -> list[tuple[Row, Row, float]]:
    """Return each row of ours, the best baseline of its case, and how many times as fast we are."""
    best = {row.case: row for row in sorted(rows, key=lambda row: -row.median_s) if row.baseline}
    ours = (row for row in rows if not row.baseline)
    return [(row, best[row.case], best[row.case].median_s / row.median_s) for row in ours]


@dataclass
class Timer:
    """Times the cases of one kernel, collective or program, and collects their rows."""

    subject: str
    repeats: int = 21  # timed calls of every candidate of a case
    synchronise: Call = lambda: None  # a barrier before every timed call
    slowest: Callable[[float], float] = lambda seconds: seconds  # of all ranks; collective
    budget_s: float = math.inf  # a case ends after it, but not before it has three timed turns
    rows: list[Row] = field(default_factory=list)

    def case(
        self,
        name: str,
        ours: Mapping[str, Call],
        baselines: Mapping[str, Call],
        *,
        moved: int,
        limit_s: float | None = None,
        limit: Call | None = None,
        before: Call = lambda: None,
        bits: Mapping[str, float] | None = None,
        threaded: Callable[[Call], Call] | None = None,
    ) -> dict[str, Row]:
        """Time all candidates of a case that must move `moved` bytes, in turns.

        A candidate that returns `Seconds` has timed itself, perhaps in another process. `limit_s`
        is the least that the machine needs for these bytes, or else `limit` is a call that takes as
        long, and is timed in turns too. So is each of `ours` with all threads, if `threaded`
        makes such a call of it. `before` rewrites the inputs before every timed call, untimed.
        `bits` has the bits per index of candidates that encode.
        """
        floor = {"limit": limit} if limit is not None else {}
        shared = {f"threaded {key}": threaded(call) for key, call in ours.items() if threaded}
        seconds = self.measure({**ours, **baselines, **shared, **floor}, before)
        with_threads = {key: statistics.median(seconds.pop(key)) for key in shared}
        if floor:
            limit_s = statistics.median(seconds.pop("limit"))
        rows = {}
        for candidate, times in seconds.items():
            median = statistics.median(times)
            rows[candidate] = Row(
                subject=self.subject,
                case=name,
                candidate=candidate,
                baseline=candidate in baselines,
                median_s=median,
                min_s=min(times),
                bytes=moved,
                share_of_bandwidth=limit_s / median if limit_s else None,
                bits_per_index=(bits or {}).get(candidate),
                threaded_s=with_threads.get(f"threaded {candidate}"),
            )
        self.rows += rows.values()
        return rows

    def measure(
        self, calls: Mapping[str, Call], before: Call = lambda: None
    ) -> dict[str, list[float]]:
        """Return the seconds of each call in every turn."""
        seconds: dict[str, list[float]] = {name: [] for name in calls}
        began, limited = time.perf_counter(), self.budget_s < math.inf
        for turn in range(self.repeats + 1):
            if limited and turn > 3 and self.slowest(time.perf_counter() - began) > self.budget_s:
                break
            for name, call in calls.items():
                before()
                self.synchronise()
                started = time.perf_counter()
                returned = call()
                taken = time.perf_counter() - started
                taken = self.slowest(returned if isinstance(returned, Seconds) else taken)
                if turn:  # the first turn warms up
                    seconds[name].append(taken)
        return seconds
