"""Rank 0 of an asynchronous search, which hands out points and records their results.

It handles all results that have arrived at once, so its time for each falls as its load grows.
"""

import itertools
import json
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from struct import Struct

import numpy as np

from paropt_hpc._util.stopwatch import Stopwatch
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.adaptive_timeout import HOW_TO_WAIT, AdaptiveTimeout
from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.errors import CollectiveTimeout, ConfigError
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.failing_ranks import FailingRanks
from paropt_hpc.metaheuristics.history.last_results import LastResults
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives.evaluation import Status, Tally
from paropt_hpc.metaheuristics.objectives.timeouts import WRITE_AT_ONCE
from paropt_hpc.metaheuristics.problem import Problem
from paropt_hpc.metaheuristics.samplers.optuna_samplers import Pruner
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.metaheuristics.trials import messages, trial
from paropt_hpc.metaheuristics.trials.failures import Failures
from paropt_hpc.metaheuristics.trials.messages import HEADER, Channel, Message, record_of
from paropt_hpc.metaheuristics.trials.recording import Saver, TrialTable
from paropt_hpc.metaheuristics.trials.suggestions import Points, Suggestions
from paropt_hpc.metaheuristics.trials.trial import CONTINUE, PRUNE, TrialObjective, TrialRunner
from paropt_hpc.runs import StopRequest
from paropt_hpc.runs.file_system_pauses import Heartbeats, on_files, touch, watched_folder

_INTERVAL = 0.1  # seconds between two looks for silent workers
_REFRESH = 5.0  # seconds between two looks for other tables, if the search has no other parts
_FIRST_FAILURES = 0.05  # share of the budget that may fail before a first result is awaited

#: Gets the table's records, how many of them have just ended, and how many evaluations are running.
BatchObserver = Callable[[list[Record], int, int], object]


def _numbers_besides(done: list[int], first: int, step: int) -> Iterator[int]:
    """Yield every `step`th number from `first` on, except for the sorted ones that are `done`."""
    for number in done:
        if number >= first and not (number - first) % step:
            yield from range(first, number, step)
            first = number + step
    yield from itertools.count(first, step)


class Workers:
    """The dispatcher's view of its workers: which are free, what others do, and who is silent."""

    def __init__(
        self,
        channel: Channel,
        sampler: Sampler,
        max_failures: int,
        patience: AdaptiveTimeout,
        heartbeat: float,
    ) -> None:
        self._channel, self._ranks = channel, channel.ranks
        self._patience, self._heartbeat = patience, heartbeat
        self._is_constrained = sampler.constrained
        self._unpack = Struct(f"{HEADER.format}{sampler.outputs + sampler.constrained}d").unpack
        self._failing = FailingRanks(max_failures)
        self.idle = deque(range(len(channel.ranks)))
        self.running: dict[int, tuple[int, Rows]] = {}  # number and row of each busy worker
        self.signal = 0  # that has stopped one of them
        self._timeout, self._longest = patience.seconds, 0.0  # workers wait as long for this rank
        self._stopwatch = Stopwatch(max_interval=1.25)  # `listen` waits for a second
        self._heard: dict[int, float] = {}  # its reading at each busy worker's last message
        self._questions: deque[Message] = deque()
        self._touched = -math.inf
        # Heartbeats follow the clock, since the stopwatch also leaves out a slow sampler.
        self._looked = self._greeted = time.monotonic()

    def choose(self, count: int) -> list[int]:
        """Take up to `count` idle workers that should get a point now, for `start`."""
        idle, failing = self.idle, self._failing
        if not (suspects := failing.suspects):
            return [idle.popleft() for _ in range(min(count, len(idle)))]
        chosen: list[int] = []
        waiting = []
        while idle and len(chosen) < count:
            if (rank := self._ranks[idle[0]]) not in suspects:
                chosen.append(idle.popleft())
            elif chosen:  # its turn depends on the points that have started
                break
            elif rank in failing.excluded:
                idle.popleft()
            elif failing.must_wait(rank):
                waiting.append(idle.popleft())
            else:
                chosen.append(idle.popleft())
                break
        idle.extendleft(reversed(waiting))
        return chosen

    def start(self, workers: list[int], points: Points) -> None:
        """Send the points to the first of some chosen workers; the others stay idle."""
        numbers, rows, snapped = points
        if len(numbers) < len(workers):
            self.idle.extendleft(reversed(workers[len(numbers) :]))
            del workers[len(numbers) :]
        pack, timeout = HEADER.pack, self._timeout
        tasks = zip(workers, numbers, rows, strict=True)
        packed = [pack(messages.TASK, w, n, timeout) + row for w, n, row in tasks]
        self._channel.post(workers, packed)
        self.running.update(zip(workers, zip(numbers, snapped, strict=False), strict=False))
        self._heard.update(dict.fromkeys(workers, self._stopwatch.read()))
        self._failing.note_starts([*map(self._ranks.__getitem__, workers)])

    def listen(self, records: list[Record], answer: Callable[[int, Message], None]) -> None:
        """Add the results that have arrived to `records`, or wait a second for one.

        `answer` gets the reports and heartbeats of running evaluations, each after its worker.
        """
        running, unpack, ended = self.running, self._unpack, []
        are_successes = not self._is_constrained
        for message in self._channel.take(1.0):
            if message[0] == messages.VALUES:
                _, worker, number, seconds, *values = unpack(message)
                records.append(Record(number, running.pop(worker)[1], values, 0, "", seconds))
                ended.append(worker)
            elif message[0] == messages.RESULT:
                worker, fields = HEADER.unpack_from(message)[1], message[HEADER.size :]
                records.append(record_of(*running.pop(worker), json.loads(fields.decode())))
                ended.append(worker)
                are_successes &= not records[-1].status
            elif self._note(message):
                self._questions.append(message)
        if ended:
            self._free(ended, None if are_successes else records)
        while self._questions:  # those after an error are answered by the next call
            message = self._questions.popleft()
            answer(HEADER.unpack(message)[1], message)

    def _note(self, message: Message) -> bool:
        """Note a message without a result; return whether it may need an answer."""
        kind, worker, integer, _ = HEADER.unpack(message)
        if kind == messages.SIGNAL:  # the trial has no result and will be repeated
            self.signal = integer
            self.running.pop(worker, None)
            self._heard.pop(worker, None)
            return False
        if kind != messages.PAUSED:
            self._learn_duration(self._heard[worker])
        self._heard[worker] = self._stopwatch.read()
        return True

    def _free(self, workers: list[int], records: list[Record] | None) -> None:
        """Count the ends of evaluations; without `records`, all are feasible successes."""
        self.idle += workers
        ranks, starts = [*map(self._ranks.__getitem__, workers)], map(self._heard.pop, workers)
        self._failing.note_ends(ranks)
        if records is None:
            self._failing.add_successes(ranks)
            self._learn_duration(min(starts))
            return
        # An infeasible point tells nothing of its rank, and like a failure may be very quick.
        ends = [
            (rank, start, one)
            for rank, start, one in zip(ranks, starts, records, strict=True)
            if not (self._is_constrained and one.values and one.values[-1] > 0)
        ]
        self._failing.add((rank, not one.failed) for rank, _, one in ends)
        self._learn_duration(min((at for _, at, one in ends if not one.status), default=math.inf))

    def _learn_duration(self, start: float) -> None:
        if (seconds := self._stopwatch.read() - start) > self._longest:
            self._patience.learn(seconds)
            self._timeout, self._longest = self._patience.seconds, seconds

    def tell(self, kind: int, workers: Sequence[int] | None = None, integer: int = 0) -> None:
        """Send a message without a point to some workers, by default to all."""
        workers = range(len(self._ranks)) if workers is None else workers
        self._channel.post(workers, [HEADER.pack(kind, w, integer, self._timeout) for w in workers])

    def look_after(self, folder: Path | None) -> None:
        """Send heartbeats to idle workers; raise if a busy one is silent for too long."""
        clock = time.monotonic()
        if clock < self._looked + min(_INTERVAL, self._heartbeat / 4):
            return
        self._looked, now = clock, self._stopwatch.read()
        if clock > self._greeted + self._heartbeat:
            self.tell(messages.ALIVE, [*{*range(len(self._ranks))}.difference(self.running)])
            self._greeted = clock
        oldest, limit = min(self._heard.values(), default=now), trial.longest_silence(self._timeout)
        if now - oldest > limit:
            raise self._silence(min(self._heard, key=self._heard.__getitem__), now - oldest)
        if folder is not None and now - max(oldest, self._touched) > limit / 4:
            on_files(partial(touch, folder))  # the stopwatch leaves out a pause
            self._touched = self._stopwatch.read()

    def _silence(self, worker: int, seconds: float) -> CollectiveTimeout:
        first = self._ranks[worker]
        after = next((rank for rank in self._ranks if rank > first), self._channel.size)
        where = ranks_text(tuple(range(first, after)))
        return CollectiveTimeout(
            f"evaluation {self.running[worker][0]} on rank {where} has not responded for "
            f"{seconds:.0f} s; {HOW_TO_WAIT}"
        )


class Dispatcher:
    """Suggests, prunes and records; on rank 0. See `run_trials` for the parameters.

    Its work for an evaluation grows neither with the workers nor with the length of the search.
    `signal` is the one that has ended the search, or 0.
    """

    def __init__(
        self,
        sampler: Sampler,
        budget: Budget,
        problem: Problem,
        table: TrialTable,
        request: StopRequest,
        *,
        pruner: Pruner | None = None,
        part: tuple[int, int] = (0, 1),
        max_failures: int = 20,
        observer: BatchObserver | None = None,
        should_end: Callable[[], bool] | None = None,
        at_once: int | None = None,
    ) -> None:
        self._tally = Tally(max_failures, doubts_names=problem.doubts_names)
        # A guess that is still running may show the only region in which the objective works.
        waits = problem.guess is not None and sampler.follows_start and not table.records
        spare = _FIRST_FAILURES * budget.evaluations if waits and budget.evaluations else math.inf
        self._failures = Failures(self._tally, spare, skips=problem.columns.skips)
        first, step = part
        if not 0 <= first < step:
            raise ConfigError(f"part must be (k, n) with 0 <= k < n, got {part}")
        self.table, self.signal = table, 0
        self._sampler, self._pruner, self._problem = sampler, pruner, problem
        self._observer, self._request, self._should_end = observer, request, should_end
        self._target, self._at_once = budget.target, at_once
        self._deadline = time.monotonic() + (math.inf if budget.seconds is None else budget.seconds)
        self._has_reached = self._reaches(problem.earlier)
        self._refresh_interval = _REFRESH if step == 1 else WRITE_AT_ONCE
        self._refreshed = -math.inf
        self._saver = Saver(table.file_table, announces=not table.records)
        self._ends = False  # after an error: results of running trials are ignored
        if table.path is not None:
            self._recover(LastResults(table.path))
        left = _numbers_besides(sorted(record.number for record in table.records), first, step)
        self._suggestions = Suggestions(sampler, problem, left, budget.evaluations)
        self._learn_from_others(table.records)

    def alone(self, comm: Communicator, objective: TrialObjective) -> None:
        """Run all trials on this rank."""
        request, number = self._request, 0

        def ask(step: int, value: float) -> int:
            return request.number or self._decide(number, step, value)

        runner = TrialRunner(objective, self._sampler, comm, ask, lambda: request.number)
        with closing(runner), self._saver:
            while not self._is_over(running=0):
                self._refresh()
                numbers, rows, snapped = self._suggestions.take(1)
                if not numbers:
                    assert self._suggestions.spent  # nothing is running that it could wait for
                    break
                (number,) = numbers
                if isinstance(result := runner.run(number, np.frombuffer(rows[0]).copy()), int):
                    self.signal = result
                    break
                result.row = snapped[0]
                self._record([result], running=0)
        self._check()

    def serve(self, channel: Channel, patience: AdaptiveTimeout, heartbeat: float) -> None:
        """Hand out trials to workers, until all have ended."""
        workers = Workers(channel, self._sampler, self._tally.limit, patience, heartbeat)
        folder = watched_folder() if self.table.path is None else self.table.path.parent
        # Busy workers get these too, since their results may be waiting here.
        send_heartbeat = partial(workers.tell, messages.ALIVE)
        beats = folder and Heartbeats(folder, send_heartbeat, heartbeat, patience.seconds)
        answer = partial(self._answer, workers)
        try:
            with beats.for_files() if beats else nullcontext(), self._saver:
                while self._hand_out(workers):
                    self._listen(workers, answer, folder)
            self._check()
        except CollectiveTimeout:
            raise
        except Exception:
            self._ends = True
            while workers.running:  # or a later search would get their messages
                self._listen(workers, answer, folder)
            raise
        finally:
            workers.tell(messages.END)

    def so_far(self) -> str:
        """Return the state of the search in words."""
        text = f"after {self.table.record_count} evaluations"
        if (best := self._best()) is not None:
            point = self._sampler.space.decode(best.row)
            text += f", the best value so far is {best.values[0]:.6g} at {point}"
        return text

    def _hand_out(self, workers: Workers) -> bool:
        """Give every idle worker a trial; return whether any is running."""
        running = workers.running
        if workers.idle:
            self._refresh()
        while workers.idle and not (self._is_over(len(running)) or self._failures.pauses):
            count = self._sampler.max_batch
            if self._at_once:
                count = min(count, self._at_once - len(running))
            if not (chosen := workers.choose(count)):
                break
            workers.start(chosen, self._suggestions.take(len(chosen)))
            if not chosen:
                break
        return bool(running)

    def _listen(
        self, workers: Workers, answer: Callable[[int, Message], None], folder: Path | None
    ) -> None:
        records: list[Record] = []
        try:
            workers.listen(records, answer)
        finally:
            self.signal = self.signal or workers.signal
            if not self._ends:
                self._record(records, len(workers.running))
        workers.look_after(folder)

    def _answer(self, workers: Workers, worker: int, message: Message) -> None:
        kind, _, step, value = HEADER.unpack(message)
        signal = workers.signal or self._stop_signal()
        if kind == messages.REPORT:
            answer = PRUNE
            try:
                answer = signal or self._decide(workers.running[worker][0], step, value)
            finally:
                workers.tell(messages.ANSWER, [worker], answer)
        elif signal:
            workers.tell(messages.ANSWER, [worker], signal)

    def _decide(self, number: int, step: int, value: float) -> int:
        """Return `PRUNE` or `CONTINUE` for a value that a trial has reported."""
        if self._ends or self._failures.are_too_many:
            return PRUNE
        return PRUNE if self._pruner and self._pruner.prunes(number, step, value) else CONTINUE

    def _stop_signal(self) -> int:
        """Return the signal that any rank has received, or 0."""
        self.signal = self.signal or self._request.number
        return self.signal

    def _is_over(self, running: int) -> bool:
        """Return whether no more trials should start."""
        if self._should_end is not None and self._should_end():
            return True
        if time.monotonic() > self._deadline and (running or self.table.records):
            return True  # but any result is better than none
        is_done = self._has_reached or self._suggestions.spent
        return is_done or self._failures.are_too_many or self._stop_signal() > 0

    def _record(self, records: list[Record], running: int) -> None:
        """Save the trials that have ended, and learn from them."""
        if self._stop_signal():  # perhaps a failure was stopped as well; the next search repeats it
            records = [record for record in records if not record.failed]
        if not records:
            return
        self._keep(records)
        self._failures.add(records, running)
        if self._observer is not None:
            self._observer(self.table.records, len(records), running)
        self._learn(records, running + len(records) - 1)
        self.table.forget_surplus()  # only now, so that the observer has seen those of a resume

    def _keep(self, records: list[Record]) -> None:
        for one in records if self._sampler.constrained else ():
            if one.values and one.values[-1] <= 0:  # a constraint that holds by far is no better
                one.values = [*one.values[:-1], 0.0]
        self._saver.add(records)
        self.table.extend(records)

    def _learn(self, records: list[Record], running: int) -> None:
        self._suggestions.tell(records, running)
        if self._target is not None:
            self._has_reached = self._has_reached or self._reaches(records)
        if self._pruner is not None:
            for record in records:
                self._pruner.tell(record)

    def _learn_from_others(self, records: list[Record]) -> None:
        """Learn from the trials of a resumed run, or of other searches."""
        if records:
            self._suggestions.exclude(records)
            self._learn(records, 0)

    def _refresh(self) -> None:
        if time.monotonic() >= self._refreshed + self._refresh_interval:
            self._learn_from_others(self.table.refresh())
            self._refreshed = time.monotonic()

    def _reaches(self, records: Sequence[Record]) -> bool:
        columns = self._problem.columns
        return columns.reaches(columns.best(records), self._target)

    def _best(self, earlier: Sequence[Record] = ()) -> Record | None:
        table = self.table
        return self._problem.columns.best([*earlier, *table.notable, *table.records])

    def _recover(self, last: LastResults) -> None:
        """Add the results that have not reached rank 0 of a killed search."""
        results, snapped = last.read(), self._sampler.space.snapped
        done = {record.number for record in self.table.records} if results else ()
        with self._saver:
            self._keep([
                record_of(number, snapped(np.array(row)), fields)
                for number, row, fields in results
                if number not in done
            ])  # fmt: skip
        last.remove()

    def _check(self) -> None:
        if not self._failures.are_too_many:
            return
        failed = [record for record in self.table.records if record.failed]
        cause, best = failed[-self._tally.limit :][0].cause, self._best(self._problem.earlier)
        if best is not None and not (self._sampler.constrained and best.values[-1]):
            cause += f"; the best value was {best.values[0]}"
        elif not any(record.status == Status.OK for record in self.table.records):
            cause += "; none has succeeded"
        raise self._tally.error([cause])
