"""Evaluators, which build and evaluate rows on this rank or split them over all ranks.

Every rank runs the same algorithm from the same seed, and so has the same population. Only the
evaluation of its rows is distributed. The result does not depend on the number of ranks.
"""

import time
from collections.abc import Callable
from typing import Any, Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.comm.adaptive_timeout import AdaptiveTimeout
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.errors import ConfigError, EvaluationError, on_every_rank
from paropt_hpc.metaheuristics.algorithms.algorithm import Array
from paropt_hpc.metaheuristics.failing_ranks import FailingRanks
from paropt_hpc.metaheuristics.islands.recording import EvaluationTable
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Results, Rows, from_columns
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered_from
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds, full_seconds
from paropt_hpc.metaheuristics.problem import gather_numbers

DIFFERENT_POPULATIONS = "the ranks have different populations; use the same seed on all ranks"


def divided_rows(comm: Communicator, build: Callable[[int, int], Array], count: int) -> Array:
    """Return `count` rows, of which ``build(begin, end)`` makes this rank's; collective."""
    begun, patience = time.perf_counter(), AdaptiveTimeout(comm)
    own = build(count * comm.rank // comm.size, count * (comm.rank + 1) // comm.size)
    if len(own):
        patience.learn(time.perf_counter() - begun)
    with patience.waiting():
        return gather_numbers(comm, own).reshape(count, -1)


class Evaluator(Protocol):
    """Evaluates a population; collective over the ranks of `comm`."""

    comm: Communicator
    objective: Objective
    table: EvaluationTable | None  # saves the evaluations
    total: float  # seconds of the last population, summed over all ranks; the same on all ranks

    def evaluate(self, x: Rows, stop: bool = False) -> Results:
        """Return the results of all rows on every rank.

        Parameters
        ----------
        x : ndarray, shape (m, d), float64
            The same on all ranks; not changed.
        stop : bool
            Whether this rank requests a stop. `Results.stop` is then set on all ranks, at most some
            milliseconds later.
        """
        ...

    def alone(self, generations: int) -> int:
        """Reserve some of the next `generations` for each rank to evaluate without communication.

        Returns
        -------
        int
            Their number, the same on all ranks. :meth:`evaluate` is not called for them.
        """
        ...


@renamed_attributes(_paropt_differed="rows_differed", _paropt_failing="failing_ranks")
class Local:
    """The local part of all evaluators."""

    objective: Objective
    table: EvaluationTable | None = None
    total = 0.0
    #: whether a search's time is up; asked after the evaluations, and sent with their values
    is_late: Callable[[], bool] = bool
    #: None: the rows must be the same on all ranks. Otherwise whether the last ones differed.
    rows_differed: bool | None = None
    #: set by a search, which has a limit of failures
    failing_ranks: FailingRanks | None = None

    @property
    def _excluded(self) -> set[int]:
        """The ranks that get no rows."""
        return set() if self.failing_ranks is None else self.failing_ranks.excluded

    @property
    def keeps(self) -> bool:
        """Whether a table saves the evaluations; the same on all ranks."""
        return self.table is not None and self.table.keeps

    def evaluate_here(self, x: Rows, first: int = 0) -> Results:
        """Evaluate rows of a population, which start at index `first` in it; local."""
        if self.table is None:
            with numbered_from(first):
                return self.objective(x)
        return self.table.evaluate(self.objective, x, first)

    def evaluate_all_here(self, x: Rows, stop: bool) -> Results:
        """Evaluate a population on its only rank."""
        results = self.evaluate_here(x)
        self.total = results.seconds
        stop = stop or self.is_late()
        return results if stop == results.stop else results._replace(stop=stop)


class Serial(Local):
    """Evaluates all rows on this rank; local.

    Parameters
    ----------
    objective : Objective or callable
        A plain function takes one row, as for :class:`.Scalar`.
    """

    def __init__(self, objective: Any) -> None:
        self.objective = evaluation.as_objective(objective)
        self.comm: Communicator = SerialCommunicator()

    def evaluate(self, x: Rows, stop: bool = False) -> Results:
        """Evaluate all rows."""
        return self.evaluate_all_here(x, stop)

    def alone(self, generations: int) -> int:
        """Reserve all generations, or none if a table saves evaluations."""
        return 0 if self.keeps else generations


_HEAD = 6  # numbers before the values in a packet
_MAX_INTERVAL = 256  # most generations between two checks whether replication still pays
_CHECK_AFTER = 0.02  # seconds of replication between two checks


class RowSplit(Local):
    """Splits the rows over the ranks, and gathers the values by one collective.

    If the objective is so cheap that the collective costs more than it saves, every rank evaluates
    all rows (replication). All ranks decide this from the same measurements, and check it from time
    to time. If the values then differ between ranks, the rows stay split.

    Parameters
    ----------
    comm : Communicator
        The ranks that share the rows. The constructor and :meth:`evaluate` are collective.
    objective : Objective or callable
    replicate : {"auto", "never", "always"}
        Whether every rank may evaluate all rows.
    """

    __own = slice(0)  # this rank's share of the last rows

    def __init__(
        self,
        comm: AnyCommunicator,
        objective: Any,
        *,
        replicate: Literal["auto", "never", "always"] = "auto",
    ) -> None:
        comm = as_communicator(comm)
        if replicate not in ("auto", "never", "always"):
            raise ConfigError(f"replicate must be auto, never or always, got {replicate!r}")
        self.comm = comm
        self.objective = evaluation.as_objective(objective)
        self._width = self.objective.outputs + self.objective.constrained
        may = self.objective.repeatable and replicate != "never"
        self._may_replicate = may and comm.size > 1
        self._always = replicate == "always" and may
        self._replicating = self._always
        self._until_check = 0
        self._collective = 0.0  # seconds of the last exchange on this rank
        self._patience = AdaptiveTimeout(comm)
        self._cost = np.inf  # shortest exchange, on the rank that did not wait

    def evaluate(self, x: Rows, stop: bool = False) -> Results:
        """Evaluate all rows; collective."""
        if self.comm.size == 1:
            return self.evaluate_all_here(x, stop)
        if self._replicating and self._until_check > 0:
            self._until_check -= 1
            return self.objective(x)
        return self._shared(x, stop)

    def alone(self, generations: int) -> int:
        """Reserve the replicated generations until the next check."""
        if self.keeps:
            return 0
        if self.comm.size == 1:
            return generations
        claimed = min(generations, self._until_check) if self._replicating else 0
        self._until_check -= claimed
        return claimed

    def evaluated_rows(self, x: Rows) -> Rows:
        """Return each of the last rows as the rank had it that has evaluated it; collective."""
        return divided_rows(self.comm, lambda *_: x[self.__own], len(x))

    @property
    def replicates(self) -> bool:
        """Whether every rank will evaluate all of the next rows."""
        return self._replicating

    def _shared(self, x: Rows, stop: bool) -> Results:
        """Evaluate this rank's rows, or all of them to compare, and gather the values."""
        start = time.perf_counter()
        m, rank = len(x), self.comm.rank
        counts = self.__counts(m)
        begin = int(counts[:rank].sum())
        end = begin + int(counts[rank])
        self.__own = slice(begin, end)
        whole = self._replicating
        own = self.objective(x) if whole else self.evaluate_here(x[begin:end], begin)
        part = slice(begin, end) if whole else slice(None)
        width = int(counts.max())
        columns = own.columns()
        packet = np.zeros(_HEAD + width * (self._width + 1))
        success = full_seconds(own)
        same = _digest(columns) if whole else 0.0
        stop = stop or self.is_late()
        packet[:_HEAD] = own.seconds, _digest(x), stop, self._collective, same, success
        packet[_HEAD : _HEAD + end - begin] = own.status[part]
        values = packet[_HEAD + width :]
        values[: (end - begin) * self._width] = columns[part].ravel()
        self._patience.allow(allowed_seconds(self.objective) * (m if whole else width))
        with self._patience.waiting():
            packets = self.comm.gather_vectors(packet)  # type: ignore[arg-type]
        # Only now: this rank's points may have been far quicker than those of the others.
        self._patience.learn(float(packets[:, 5].max()))
        self._check(packets)
        self._decide(packets, whole)
        joined = self._joined(packets, own, 0 if whole else begin, counts)
        if self.failing_ranks is not None:
            self.failing_ranks.add_rows(np.arange(len(counts)), counts, joined)
        self._collective = time.perf_counter() - start - own.seconds
        return joined

    def __counts(self, m: int) -> NDArray[np.int64]:
        """Return how many of m rows each rank evaluates."""
        works = np.ones(self.comm.size, np.int64)
        works[[*self._excluded]] = 0
        ends = m * np.cumsum(works) // int(works.sum())
        return ends - np.append(0, ends[:-1])

    def _joined(
        self, packets: Rows, own: Results, first: int, counts: NDArray[np.int64]
    ) -> Results:
        """Combine the results of all ranks."""
        width = int(counts.max())
        is_used = np.arange(width) < counts[:, None]
        status = packets[:, _HEAD : _HEAD + width][is_used].astype(np.uint8)
        columns = packets[:, _HEAD + width :].reshape(len(counts), width, self._width)[is_used]
        texts = {first + row: text for row, text in own.texts.items()}
        extras = own.extras and {first + row: one for row, one in own.extras.items()}
        joined = from_columns(columns, status, texts, own.seconds, self.objective, extras)
        return joined._replace(stop=bool(packets[:, 2].any()))

    def _check(self, packets: Rows) -> None:
        differ = bool((packets[:, 1] != packets[0, 1]).any())
        if self.rows_differed is not None:
            self.rows_differed = differ
        elif differ:
            remedy = ", and replicate='never' if the objective is random"
            raise on_every_rank(EvaluationError(DIFFERENT_POPULATIONS + remedy))

    def _decide(self, packets: Rows, whole: bool) -> None:
        """Choose between splitting and replication, from measurements that all ranks have."""
        seconds = packets[:, 0]
        total = self.total = float(seconds.max() if whole else seconds.sum())
        if not self._may_replicate or self.keeps:
            return
        if whole and (packets[:, 4] != packets[0, 4]).any():
            self._may_replicate = self._replicating = False
            return
        if packets[:, 3].all():
            self._cost = min(self._cost, float(packets[:, 3].min()))
        saved = total - (total / self.comm.size if whole else float(seconds.max()))
        self._replicating = self._always or saved < self._cost < np.inf
        self._until_check = min(_MAX_INTERVAL, int(_CHECK_AFTER / max(total, 1e-6))) if whole else 0


def _digest(array: Rows) -> float:
    """Reduce an array to 52 bits, which float64 holds exactly."""
    bits = np.ascontiguousarray(array).view(np.uint64).ravel()
    total = int(np.add.reduce(bits))
    return float((total ^ total >> 12) & (1 << 52) - 1)
