"""Dynamic load balancing: rank 0 sends rows to free ranks, for evaluations of unequal length.

Each worker has a queue of a few chunks, so that it does not wait for the manager, which evaluates
too. A chunk takes long enough, by the times measured so far, to make the cost of a message small.
It has at most half of the rows that are left for each rank, so that all ranks end together. A very
cheap population is split equally instead.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm.adaptive_timeout import HOW_TO_WAIT, AdaptiveTimeout
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.comm.inbox import Inbox, Received
from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.errors import CollectiveTimeout, ConfigError
from paropt_hpc.metaheuristics.islands.evaluators import Local, RowSplit, _digest
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Results, Rows, from_columns
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.objectives.failure_log import Cause, details_of
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds, full_seconds

_HEAD = 5  # numbers at the start of a message
_END = -1  # instead of the first row's index: no more rows
_TEXTS = 8  # causes of failures sent with a chunk, at most
_DECAY = 0.7  # weight of older evaluations in the mean duration
_CHEAP = 1e-3  # seconds of a population below which its rows are split instead
_MAX_ROWS = 1 << 12  # of a chunk
_Queued = dict[int, list[int]]  # rows of the chunks that each worker has, in their order
_POLL = 1e-3  # seconds that the manager evaluates between two checks for messages


class Finished(NamedTuple):
    """Rows that have been evaluated."""

    #: index of the first row in the stream
    first: int
    #: shape (m, d)
    x: Rows
    #: with causes of failures from all ranks
    results: Results


class ManagerWorker(Local):
    """Evaluates on all ranks with dynamic load balancing.

    The constructor and all methods are collective. Rank 0 manages, the others evaluate until it has
    finished.

    Parameters
    ----------
    comm : Communicator
    objective : Objective or callable
    chunk_seconds : float
        Target duration of a chunk.
    ahead : int
        Maximum number of unanswered chunks per worker. It bounds the rows in flight, however long a
        stream is.
    dedicated : bool
        Whether rank 0 only manages. Useful on many ranks, if evaluation times differ very much.
    """

    __was_split = False  # the last population
    __rows = 0  # of the running generation; 0 in a stream
    __extras: dict[int, Extras]  # of the rows of that generation that this rank has evaluated

    @whole_numbers
    def __init__(
        self,
        comm: AnyCommunicator,
        objective: Any,
        *,
        chunk_seconds: float = 2e-3,
        ahead: int = 3,
        dedicated: bool = False,
    ) -> None:
        comm = as_communicator(comm)
        if ahead < 1 or not chunk_seconds > 0:
            raise ConfigError(
                f"ahead must be at least 1 and chunk_seconds above 0, got {ahead}, {chunk_seconds}"
            )
        self.comm = comm
        self.objective: Objective = evaluation.as_objective(objective)
        self._width = self.objective.outputs + self.objective.constrained
        self._chunk_seconds = chunk_seconds
        self._ahead = ahead
        self._works = not dedicated or comm.size == 1
        self._inbox = Inbox(comm)
        self._patience = AdaptiveTimeout(comm)
        self._spent = self._done = 0.0  # seconds and rows, as decaying sums
        self._split = RowSplit(comm, self.objective)
        self._cheap = False  # whether to split the next population; the same on all ranks
        self._stop = False  # whether any rank has requested a stop
        self.most_pending = 0  # largest number of rows in flight so far

    def evaluate(self, x: Rows, stop: bool = False) -> Results:
        """Return the results of all rows on every rank; collective.

        As :meth:`Evaluator.evaluate`; only rank 0 has the causes of failures. A worker sends a stop
        request with its next answer.
        """
        if self.comm.size == 1:
            return self.evaluate_all_here(x, stop)
        self.__was_split = self._cheap
        if self._cheap:
            split = self._split
            split.table = self.table
            split.is_late = self.is_late
            split.rows_differed = self.rows_differed
            results = split.evaluate(x, stop)
            self.total, self.rows_differed = split.total, split.rows_differed
            self._cheap = self.total < _CHEAP
            return results
        m = len(x)
        self._stop = self._stop or stop
        values = np.full((m + 1, self._width + 1), np.nan)
        values[:, 0] = evaluation.SKIPPED
        feed = _Feed([x], m)
        texts: dict[int, str] = {}
        seconds = longest = 0.0
        self.__rows, self.__extras = m, {}
        for done in self._run(feed):
            rows = slice(done.first, done.first + len(done.x))
            values[rows, 0] = done.results.status
            values[rows, 1:] = done.results.columns()
            texts |= {done.first + row: text for row, text in done.results.texts.items()}
            seconds += done.results.seconds
            longest = max(longest, full_seconds(done.results))
            failed, table = done.results.status.any(), self.table
            if failed and table is not None and table.tally.is_exhausted_by(values[:m, 0]):
                feed.close()
        # Only now: the first answers may have been far quicker than the others.
        self._patience.learn(longest)
        # Only rank 0 knows of excluded ranks, so the rows must not be split.
        total = max(self._mean * m, _CHEAP * bool(self._excluded))
        values[m, :2] = self._stop or self.is_late(), total
        values = self.__of_manager(values, x)
        self._stop, self.total = bool(values[m, 0]), float(values[m, 1])
        self._cheap = self.total < _CHEAP
        status = values[:m, 0].astype(np.uint8)
        results = from_columns(
            values[:m, 1:], status, texts, seconds, self.objective, self.__extras
        )
        return results._replace(stop=self._stop)

    def evaluate_here(self, x: Rows, first: int = 0) -> Results:
        """Evaluate rows, and keep their extras on this rank; local."""
        results = super().evaluate_here(x, first)
        if results.extras and self.__rows:
            self.__extras.update((first + row, one) for row, one in results.extras.items())
        return results

    def __of_manager(self, values: Rows, x: Rows) -> Rows:
        """Return the values of rank 0, and compare the ranks' rows by the same collective."""
        digest = np.uint64(_digest(np.asarray(x, np.float64)))
        bits = np.append(values.view(np.uint64) * (self.comm.rank == 0), [digest, ~digest])
        self.comm.allreduce(bits, "or")
        if self.rows_differed is not None:  # is some bit set on one rank, and clear on another?
            self.rows_differed = bool(bits[-2] & bits[-1])
        return bits[:-2].view(np.float64).reshape(values.shape)

    @property
    def replicates(self) -> bool:
        """Whether every rank will evaluate all of the next rows."""
        return self._cheap and self._split.replicates

    def evaluated_rows(self, x: Rows) -> Rows:
        """Return on rank 0 the last rows as they were evaluated; collective."""
        return self._split.evaluated_rows(x) if self.__was_split else x

    def alone(self, generations: int) -> int:
        """Reserve generations as `RowSplit` does, if populations are cheap enough to be split."""
        if self.comm.size == 1:
            return 0 if self.keeps else generations
        return self._split.alone(generations) if self._cheap else 0

    def stream(self, source: Iterable[Rows | None]) -> Iterator[Finished]:
        """Evaluate the rows of `source`, and yield them on rank 0 in the order of completion.

        Collective. The other ranks yield nothing, and end when rank 0 has finished or has closed
        the iterator.

        Parameters
        ----------
        source : iterable of ndarray, shape (m, d) or (d,), or None
            Read on rank 0 only, as fast as the ranks evaluate. It may use the results yielded so
            far, and may be endless. None means that it needs more results before the next rows.
        """
        self.__rows = 0
        yield from self._run(_Feed(source))

    def _run(self, feed: "_Feed") -> Iterator[Finished]:
        if self.comm.rank > 0:
            self._serve()
            return
        try:
            yield from self._manage(feed)
        finally:
            for worker in range(1, self.comm.size):
                self._inbox.post(worker, _packed(_END, 0, 0, 0.0, np.empty(0)))

    def free(self) -> None:
        """Wait until all messages have been received."""
        self._inbox.flush()

    def _manage(self, feed: "_Feed") -> Iterator[Finished]:
        queued: _Queued = {worker: [] for worker in range(1, self.comm.size)}
        pending: dict[int, Rows] = {}
        try:
            while True:
                self._fill(feed, queued, pending)
                share = (feed.left + sum(map(len, pending.values()))) / self.comm.size
                works = self._works and 0 not in self._excluded
                own = feed.take(self._size(share, _POLL)) if works else None
                if own is not None:
                    yield self._evaluated(*own)
                elif feed.ended and not pending:
                    return
                elif not pending:
                    raise ValueError("the source must not give None when no evaluation is running")
                yield from self._collected(queued, pending, wait=own is None)
        except (CollectiveTimeout, KeyboardInterrupt):
            pending.clear()  # their answers are no longer needed
            raise
        finally:
            # Receive all answers, or the next stream would take them for its own.
            while pending:
                self._answered(self._await(queued), queued, pending)

    @property
    def _mean(self) -> float:
        """Seconds of one evaluation; 0 before the first one."""
        return self._spent / self._done if self._done else 0.0

    def _fill(self, feed: "_Feed", queued: _Queued, pending: dict[int, Rows]) -> None:
        """Fill the workers' queues with chunks, the shortest first."""
        out = sum(map(len, pending.values()))
        excluded = self._excluded
        for level in range(self._ahead):
            for worker, chunks in queued.items():
                # An equal part of the remaining rows, minus those in its queue.
                share = (feed.left + out) / self.comm.size - sum(chunks)
                if len(chunks) > level or (chunks and share < 1) or worker in excluded:
                    continue
                task = feed.take(self._size(share, self._chunk_seconds))
                if task is None:
                    return
                first, rows = task
                pending[first] = rows
                chunks.append(len(rows))
                out += len(rows)
                limit = self.__timeout(sum(chunks))
                message = _packed(first, len(rows), rows.shape[1], limit, rows)
                self._inbox.post(worker, message)
                self.most_pending = max(self.most_pending, out)

    def __timeout(self, queued: int) -> float:
        """Return the seconds to wait for a rank, which has its share or so many `queued` rows."""
        if allowed := allowed_seconds(self.objective):
            share = -(-self.__rows // self.comm.size)
            share = share or self._ahead * self._size(np.inf, self._chunk_seconds)
            self._patience.allow(allowed * max(share, queued))
        return self._patience.seconds

    def __count(self, rank: int, results: Results) -> None:
        if self.failing_ranks is not None:
            self.failing_ranks.add_rows(rank, len(results.status), results)

    def _size(self, share: float, seconds: float) -> int:
        """Return the chunk size for a rank whose share of the remaining rows is `share`."""
        if self._mean == 0.0:
            return 1
        return max(1, round(min(seconds / self._mean, share / 2, _MAX_ROWS)))

    def _evaluated(self, first: int, rows: Rows) -> Finished:
        results = self.evaluate_here(rows, first)
        self.__count(0, results)
        self._learn(results)
        return Finished(first, rows, results)

    def _collected(
        self, queued: _Queued, pending: dict[int, Rows], wait: bool
    ) -> Iterator[Finished]:
        """Yield all answers that have arrived; with `wait`, wait for the first one."""
        answer = self._await(queued) if wait else self._inbox.take()
        while answer is not None:
            yield self._answered(answer, queued, pending)
            answer = self._inbox.take()

    def _await(self, queued: _Queued) -> Received:
        """Return the next answer, or raise after the time limit."""
        limit = self.__timeout(max(map(sum, queued.values())))
        answer = self._inbox.take(limit)
        if answer is None:
            silent = ranks_text(tuple(worker for worker, chunks in queued.items() if chunks))
            raise CollectiveTimeout(
                f"no evaluation from rank {silent} within {limit:g} s; {HOW_TO_WAIT}"
            )
        return answer

    def _answered(self, answer: Received, queued: _Queued, pending: dict[int, Rows]) -> Finished:
        first, m, stop, seconds, values, texts = _unpacked(answer.payload)
        rows = pending.pop(first)
        queued[answer.source].pop(0)
        self._stop = self._stop or bool(stop)
        columns = values[m:].reshape(m, self._width)
        results = from_columns(columns, values[:m].astype(np.uint8), texts, seconds, self.objective)
        self.__count(answer.source, results)
        self._learn(results)
        return Finished(first, rows, results)

    def _learn(self, results: Results) -> None:
        self._spent = _DECAY * self._spent + max(results.seconds, 1e-9)
        self._done = _DECAY * self._done + len(results.status)
        if not self.__rows:
            self._patience.learn(full_seconds(results))

    def _serve(self) -> None:
        # Rank 0 may evaluate, and then wait for other workers, before it sends work. It gets more
        # time than they do, so that its error, which names the missing rank, comes first.
        limit = self._patience.seconds
        while True:
            patience = 1.25 * limit + 1 if self._patience.chosen else 2 * limit
            task = self._inbox.take(patience)
            if task is None:
                raise CollectiveTimeout(f"no work from rank 0 within {patience:g} s; {HOW_TO_WAIT}")
            first, m, d, limit, rows, _ = _unpacked(task.payload)
            if first == _END:
                return
            results = self.evaluate_here(rows.reshape(m, d), first)
            texts = dict(list(results.texts.items())[:_TEXTS])
            values = np.concatenate([results.status, results.columns().ravel()])
            answer = _packed(first, m, self._stop, results.seconds, values, texts)
            self._inbox.post(0, answer)


class _Feed:
    """Cuts the rows of a source into chunks, and reads no more of it than necessary."""

    def __init__(self, source: Iterable[Rows | None], total: float = np.inf) -> None:
        self._source = iter(source)
        self._rows: Rows = np.empty((0, 0))
        self._count = 0
        self._total = total
        self.ended = False

    @property
    def left(self) -> float:
        """Number of rows that are not handed out yet; infinite if unknown."""
        return self._total - self._count

    def take(self, limit: int) -> tuple[int, Rows] | None:
        """Return the index of the next row and up to `limit` rows; None if there are none now."""
        blocks, count = [self._rows], len(self._rows)
        while count < limit and (block := self._read()) is not None:
            blocks.append(block)
            count += len(block)
        if count == 0:
            return None
        joined = blocks[-1] if len(blocks) == 1 else np.concatenate([b for b in blocks if len(b)])
        rows, self._rows = joined[:limit], joined[limit:]
        first = self._count
        self._count += len(rows)
        return first, rows

    def close(self) -> None:
        """Hand out no more rows."""
        self._rows, self.ended = self._rows[:0], True

    def _read(self) -> Rows | None:
        """Return the next rows of the source; None if it has none now, or has ended."""
        if self.ended:
            return None
        try:
            block = next(self._source)
        except StopIteration:
            self.ended = True
            return None
        return None if block is None else np.atleast_2d(np.asarray(block, np.float64))


def _packed(
    first: int,
    m: int,
    width: int,
    seconds: float,
    values: NDArray[np.float64],
    texts: dict[int, str] | None = None,
) -> NDArray[np.uint8]:
    """Return a message: five numbers, values, causes as JSON."""
    head = np.array([first, m, width, seconds, values.size])
    body = np.concatenate([head, values.ravel()]).view(np.uint8)
    if not texts:
        return body
    causes = [(row, text, details_of(text)) for row, text in texts.items()]
    tail = np.frombuffer(json.dumps(causes).encode(), np.uint8)
    return np.concatenate([body, tail])


def _unpacked(
    payload: NDArray[np.uint8],
) -> tuple[int, int, int, float, NDArray[np.float64], dict[int, str]]:
    first, m, width, seconds, size = payload[: 8 * _HEAD].view(np.float64).tolist()
    end = 8 * (_HEAD + int(size))
    values = payload[8 * _HEAD : end].view(np.float64)
    causes = json.loads(payload[end:].tobytes()) if payload.size > end else []
    texts: dict[int, str] = {row: Cause(text, **details) for row, text, details in causes}
    return int(first), int(m), int(width), seconds, values, texts
