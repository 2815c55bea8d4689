"""Asynchronous evaluations: rank 0 suggests and records, groups of other ranks evaluate.

No rank waits for the slowest. Rank 0 sleeps between messages, so start one rank more than should
evaluate. A single rank does both.
"""

import itertools
import json
import logging
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._stopwatch import Stopwatch
from paropt_hpc.comm import Communicator
from paropt_hpc.comm._adoption import AnyCommunicator, as_communicator
from paropt_hpc.comm.inbox import Inbox
from paropt_hpc.comm.network.layout import ranks_text
from paropt_hpc.comm.patience import HOW_TO_WAIT, Patience
from paropt_hpc.errors import (
    CollectiveTimeout,
    ConfigError,
    EvaluationError,
    on_every_rank,
)
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.last_results import LastResults
from paropt_hpc.metaheuristics.objectives.evaluation import Results, Status, Tally
from paropt_hpc.metaheuristics.problem import Problem, broadcast_records
from paropt_hpc.metaheuristics.record import Columns, Record
from paropt_hpc.metaheuristics.samplers.optuna_samplers import Pruner
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.trials.recording import TrialTable
from paropt_hpc.metaheuristics.trials.suggestions import Suggestions
from paropt_hpc.metaheuristics.trials.threads import Channel, run_in_threads
from paropt_hpc.metaheuristics.trials.trial import (
    CONTINUE,
    PRUNE,
    TrialObjective,
    longest_silence,
    try_out,
)
from paropt_hpc.runs import StopRequest, how_to_resume, stopped

__all__ = ["run_trials"]

_log = logging.getLogger(__name__)

Rows = NDArray[np.float64]
Payload = NDArray[np.uint8]


_HEARTBEAT = 30.0  # seconds between messages without content, so that no wait times out


def run_trials(
    comm: AnyCommunicator,
    objective: TrialObjective,
    sampler: Sampler,
    budget: Budget,
    *,
    pruner: Pruner | None = None,
    table: TrialTable | None = None,
    part: tuple[int, int] = (0, 1),
    ranks_per_trial: int = 1,
    max_failures: int = 20,
    observer: Callable[[list[Record], int], object] | None = None,
    threads: int = 1,
    problem: Problem | None = None,
    should_end: Callable[[], bool] | None = None,
) -> list[Record]:
    """Evaluate the suggestions of a sampler until the budget is spent; collective.

    Parameters
    ----------
    comm : Communicator
        Rank 0 manages; the others are divided into groups, each of which runs one evaluation at a
        time. Surplus ranks join the last group. A single rank does both.
    objective : callable
        Takes a :class:`Trial` and returns a value, the same on all ranks of ``trial.comm``; smaller
        is better. For several objectives or constraints it returns a sequence. The evaluation
        fails if it raises or exits on any rank.
    sampler : Sampler
        Made on all ranks, used on rank 0.
    budget : Budget
        Its `evaluations` include those in the table.
    pruner : Pruner, optional
        Stops evaluations early, by the values that they report; on rank 0.
    table : TrialTable, optional
        Saves the records; evaluations that it contains are not repeated.
    part : tuple of int, optional
        ``(k, n)`` for one of n searches that share a table: this one runs the evaluations k,
        k + n, k + 2 n and so on.
    ranks_per_trial : int
        Number of ranks that run an evaluation together.
    max_failures : int
        Number of failures in a row that ends the search.
    observer : callable, optional
        Called with the records and the number of running evaluations, on rank 0.
    threads : int
        Evaluations that a single rank runs at the same time, for objectives that wait for programs.
    problem : Problem, optional
        Direction, starting guess and earlier results; default: minimise, and evaluate every
        suggestion.
    should_end : callable, optional
        Returns on rank 0 whether no further evaluation should start.

    Returns
    -------
    list of Record
        In the order in which the evaluations ended; the same on every rank. One that was running
        when a search was killed is repeated by the next search with the same table.

    Raises
    ------
    ConfigError, EvaluationError
        On every rank.
    StoppedError
        On every rank, after a signal to any of them. Evaluations that were running are repeated by
        the next search with the same table.
    CollectiveTimeout
        On rank 0, if an evaluation no longer responds; on the others, if rank 0 does not.
    """
    comm = as_communicator(comm)
    if ranks_per_trial < 1 or (comm.size > 1 and comm.size - 1 < ranks_per_trial):
        raise on_every_rank(
            ConfigError(
                f"an evaluation can have 1 to {max(1, comm.size - 1)} ranks, got "
                f"{ranks_per_trial}; rank 0 only manages"
            )
        )
    manager = None
    problem = problem or Problem(Columns(sampler.space, sampler.outputs))
    with StopRequest("the running evaluations") as request:
        with comm.raise_on_all_ranks():
            if comm.rank == 0:
                table = table or TrialTable(problem.columns)
                parts = sampler, budget, pruner, table, part, max_failures, observer, request
                manager = Manager(*parts, problem, should_end)
        if comm.size == 1:
            assert manager is not None
            if threads > 1:
                patience = Patience(comm)
                run_in_threads(
                    lambda channel, leaders: manager.serve(
                        channel, leaders, patience, _heartbeat(comm)
                    ),
                    objective,
                    sampler,
                    threads,
                )
            else:
                manager.alone(comm, objective)
        else:
            _spread(comm, manager, objective, sampler, ranks_per_trial, request)
    records = broadcast_records(comm, [] if manager is None else manager.table.records)
    signal = int(comm.gather_scalars(0 if manager is None else manager.signal)[0])
    if signal:
        folder = table.path.parent if table is not None and table.path is not None else None
        raise stopped(signal, _so_far(records, problem.columns), folder)
    return records


def _spread(
    comm: Communicator,
    manager: "Manager | None",
    objective: TrialObjective,
    sampler: Sampler,
    ranks_per_trial: int,
    request: StopRequest,
) -> None:
    """Manage on rank 0, and evaluate on groups of the other ranks; collective."""
    groups = (comm.size - 1) // ranks_per_trial
    color = 0 if comm.rank == 0 else 1 + min((comm.rank - 1) // ranks_per_trial, groups - 1)
    group = comm.split(color)
    channel = Inbox(comm)
    leaders = [1 + g * ranks_per_trial for g in range(groups)]
    table = comm.gather_texts(str(manager.table.path or "") if manager else "")[0]
    last = LastResults(Path(table)) if table else None
    patience = Patience(comm)

    def work() -> None:
        if manager is not None:
            manager.serve(channel, leaders, patience, _heartbeat(comm))
        else:
            Worker(group, channel, objective, sampler, request, last).serve()

    patience.raise_on_all_ranks(work)
    if last and manager:
        last.remove()
    channel.flush()
    group.free()


def _so_far(records: list[Record], columns: Columns) -> str:
    best = columns.best(records)
    found = ""
    if best is not None:
        found = (
            f", the best value so far is {best.values[0]:.6g} at {columns.space.decode(best.row)}"
        )
    return f"after {len(records)} evaluations{found}"


class Manager:
    """Suggests, prunes and records; on rank 0.

    Attributes
    ----------
    signal : int
        Number of the signal that has ended the search; 0 for none.
    """

    def __init__(
        self,
        sampler: Sampler,
        budget: Budget,
        pruner: Pruner | None,
        table: TrialTable,
        part: tuple[int, int],
        max_failures: int,
        observer: Callable[[list[Record], int], object] | None,
        request: StopRequest,
        problem: Problem,
        should_end: Callable[[], bool] | None = None,
    ) -> None:
        self._tally = Tally(max_failures, doubts_names=problem.doubts_names)
        self._should_end = should_end
        first, step = part
        if not 0 <= first < step:
            raise ConfigError(f"part must be (k, n) with 0 <= k < n, got {part}")
        self.sampler, self.pruner, self.table = sampler, pruner, table
        self._budget, self._started = budget, time.monotonic()
        self.signal = 0
        self._columns, self._observer, self._request = problem.columns, observer, request
        self._best = problem.columns.best(problem.earlier)
        self._running: dict[int, tuple[int, Rows]] = {}  # number and row by leader
        self._stopwatch = Stopwatch(max_interval=1.25)  # `_listen` waits for a second
        self._heard: dict[int, float] = {}  # its reading at each leader's last message
        # Heartbeats follow the clock, since the stopwatch also leaves out a slow sampler.
        self._contact: dict[int, float] = {}
        self._ends = False  # after an error: results of running trials are ignored
        if table.path is not None:
            self._recover(LastResults(table.path))
        done = {record.number for record in table.records}
        left = (number for number in itertools.count(first, step) if number not in done)
        self._suggestions = Suggestions(sampler, problem, left, budget.evaluations)
        self._learn(table.records)

    def alone(self, comm: Communicator, objective: TrialObjective) -> None:
        """Run all trials on this rank."""
        while not self._is_over():
            self._learn(self.table.refresh())
            if (taken := self._suggestions.take()) is None:
                assert self._suggestions.spent  # nothing is running that it could wait for
                return
            number, row = taken

            def ask(step: int, value: float, number: int = number) -> int:
                return self._request.number or self._decide(number, step, value)

            task = {"number": number, "row": row.tolist()}
            message = try_out(
                objective, self.sampler, comm, task, ask, lambda: self._request.number
            )
            if "signal" in message:
                self.signal = message["signal"]
                return
            self._record(number, row, message)
            try:
                self._check()
            except EvaluationError as error:
                raise on_every_rank(error) from None

    def serve(
        self, channel: Channel, leaders: list[int], patience: Patience, heartbeat: float
    ) -> None:
        """Hand out trials to groups, until all have ended."""
        try:
            while self._hand_out(channel, leaders) or self._running:
                self._listen(channel, leaders, patience, heartbeat)
            self._check()
        except CollectiveTimeout:
            raise
        except Exception:
            self._ends = True
            while self._running:  # or a later search would get their messages
                self._listen(channel, leaders, patience, heartbeat)
            raise
        finally:
            for leader in leaders:
                _post(channel, leader, {"end": True})

    def _hand_out(self, channel: Channel, leaders: list[int]) -> bool:
        """Give every idle group a trial; return whether any was given."""
        given = False
        if any(leader not in self._running for leader in leaders):
            self._learn(self.table.refresh())
        for leader in leaders:
            if leader in self._running or self._is_over():
                continue
            if (taken := self._suggestions.take()) is None:
                break
            number, row = taken
            _post(channel, leader, {"number": number, "row": row.tolist()})
            self._running[leader] = (number, row)
            self._heard[leader] = self._stopwatch.read()
            given = True
        return given

    def _listen(
        self, channel: Channel, leaders: list[int], patience: Patience, heartbeat: float
    ) -> None:
        """Handle a message, if one arrives within a second; raise if a group no longer responds."""
        received = channel.take(1.0)
        now, clock = self._stopwatch.read(), time.monotonic()
        if received is not None:
            message = json.loads(received.payload.tobytes())
            if not message.get("status"):  # a failure does not tell how long a success takes
                patience.learn(now - self._heard.get(received.source, now))
            self._heard[received.source], self._contact[received.source] = now, clock
            self._answer(channel, received.source, message)
        limit = longest_silence(patience.seconds)
        for leader, after in zip(leaders, [*leaders[1:], channel.size], strict=True):
            silent = now - self._heard.setdefault(leader, now)
            unattended = clock - self._contact.setdefault(leader, clock)
            if leader not in self._running and unattended > heartbeat:
                _post(channel, leader, {})  # heartbeat of rank 0
                self._heard[leader], self._contact[leader] = now, clock
            elif leader in self._running and silent > limit:
                where = ranks_text(tuple(range(leader, after)))
                raise CollectiveTimeout(
                    f"evaluation {self._running[leader][0]} on rank {where} has not responded for "
                    f"{silent:.0f} s; {HOW_TO_WAIT}"
                )

    def _answer(self, channel: Channel, leader: int, message: dict[str, Any]) -> None:
        if "signal" in message:  # the trial has no result and will be repeated
            self.signal = message["signal"]
            self._running.pop(leader, None)
        elif "status" in message:
            trial = self._running.pop(leader)
            if not self._ends:
                self._record(*trial, message)
        elif "step" in message:
            answer = PRUNE
            try:
                answer = self._stop_signal() or self._decide(self._running[leader][0], **message)
            finally:
                _post(channel, leader, {"answer": answer})
        elif self._stop_signal():
            _post(channel, leader, {"answer": self.signal})

    def _stop_signal(self) -> int:
        """Return the signal that any rank has received, or 0."""
        self.signal = self.signal or self._request.number
        return self.signal

    def _is_over(self) -> bool:
        """Return whether no more trials should start."""
        if self._should_end is not None and self._should_end():
            return True
        budget, best = self._budget, self._best
        late = budget.seconds is not None and time.monotonic() - self._started > budget.seconds
        good, spent = self._columns.reaches(best, budget.target), self._suggestions.spent
        return late or good or spent or self._tally.exhausted or self._stop_signal() > 0

    def _learn(self, records: list[Record]) -> None:
        """Pass finished trials to sampler and pruner, those of other searches included."""
        if not records:
            return
        self._suggestions.tell(records)
        self._best = self._columns.best(records + ([self._best] if self._best else []))
        if self.pruner is not None:
            for record in records:
                self.pruner.tell(record)

    def _decide(self, number: int, step: int, value: float) -> int:
        """Return `PRUNE` or `CONTINUE` for a value that a trial has reported."""
        pruned = self.pruner is not None and self.pruner.prunes(number, step, value)
        return PRUNE if pruned or self._tally.exhausted or self._ends else CONTINUE

    def _record(self, number: int, row: Rows, message: dict[str, Any]) -> None:
        failed = message["status"] not in (Status.OK, Status.PRUNED)
        if failed and self._stop_signal():
            return  # perhaps it was stopped as well; the next search repeats it
        record = self._as_record(number, row, message)
        self.table.add(record)
        if len(self.table.records) == 1 and self.table.path is not None:
            _log.info("first evaluation saved in %s; %s", self.table.path, how_to_resume())
        self._learn([record])
        status = np.array([record.status if failed else Status.OK], np.uint8)
        self._tally.add(Results(np.zeros(1), status, {0: record.cause}, record.seconds))
        if self._observer is not None:
            self._observer(self.table.records, len(self._running))

    def _as_record(self, number: int, row: Rows, message: dict[str, Any]) -> Record:
        space, values = self.sampler.space, message["values"]
        if self.sampler.constrained and values:
            values[-1] = max(0.0, values[-1])  # a constraint that holds by far is no better
        # The row as a resumed run reads it from the table.
        return Record(number, space.encode(space.decode(row)), **message)

    def _recover(self, last: LastResults) -> None:
        """Add the results that have not reached rank 0 of a killed search."""
        done = {record.number for record in self.table.records}
        for number, row, message in last.read():
            if number not in done:
                self.table.add(self._as_record(number, np.array(row), message))
        last.remove()

    def _check(self) -> None:
        if self._tally.exhausted:
            failed = [record for record in self.table.records if record.failed]
            cause = failed[-self._tally.limit :][0].cause
            if self._best is not None:
                cause += f"; the best value was {self._best.values[0]}"
            elif not any(record.status == Status.OK for record in self.table.records):
                cause += "; none has succeeded"
            raise self._tally.error([cause])


class Worker:
    """Runs the trials from rank 0 on a group of ranks, whose first one exchanges the messages."""

    def __init__(
        self,
        group: Communicator,
        channel: Inbox,
        objective: TrialObjective,
        sampler: Sampler,
        request: StopRequest,
        last: LastResults | None = None,
    ) -> None:
        self._group, self._channel, self._last = group, channel, last
        self._objective, self._sampler, self._request = objective, sampler, request
        self._leads = group.rank == 0
        self._sent = time.monotonic()  # time of this group's last message
        self._signal = 0  # received from rank 0

    def serve(self) -> None:
        """Run trials until rank 0 sends the end."""
        while True:
            own = self._wait() if self._leads else {}, self._request.number
            gathered = [json.loads(text) for text in self._group.gather_texts(json.dumps(own))]
            task, signal = gathered[0][0], max(number for _, number in gathered)
            if "end" in task:
                return
            if signal:
                self._send({"signal": signal})
            elif "number" in task:
                try:
                    parts = self._objective, self._sampler, self._group, task
                    message = try_out(*parts, self._ask, self._show_life)
                except CollectiveTimeout as error:
                    first = self._channel.rank - self._group.rank
                    raise CollectiveTimeout(
                        f"evaluation {task['number']}, whose rank 0 is rank {first} of the search: "
                        f"{error}"
                    ) from None
                if self._last and self._leads:
                    self._last.write(self._channel.rank, task, message)
                self._send(message)

    def _ask(self, step: int, value: float) -> int:
        """Report a value, and return the answer of rank 0."""
        self._send({"step": step, "value": value})
        while "answer" not in (message := self._wait()):
            pass
        return self._request.number or int(message["answer"])

    def _show_life(self) -> int:
        """Send a heartbeat to rank 0; return the signal that either rank has received, or 0."""
        if self._leads and time.monotonic() - self._sent > _heartbeat(self._group) / 4:
            self._send({})
            if (received := self._channel.take()) is not None:
                self._signal = int(json.loads(received.payload.tobytes()).get("answer", 0))
        return self._request.number or self._signal

    def _send(self, message: dict[str, Any]) -> None:
        if self._leads:
            self._sent = time.monotonic()
            _post(self._channel, 0, message)

    def _wait(self) -> dict[str, Any]:
        """Return the next message of rank 0, which sends at least a heartbeat."""
        limit = longest_silence(self._group.timeout or math.inf)
        received = self._channel.wait("from rank 0, which manages the evaluations", limit)
        message: dict[str, Any] = json.loads(received.payload.tobytes())
        return message


def _heartbeat(comm: Communicator) -> float:
    """Return the seconds between two heartbeats."""
    return min(_HEARTBEAT, comm.timeout / 4) if comm.timeout else _HEARTBEAT


def _post(channel: Channel, rank: int, message: dict[str, Any]) -> None:
    channel.post(rank, np.frombuffer(json.dumps(message).encode(), np.uint8))
