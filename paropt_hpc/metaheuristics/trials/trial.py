"""Trials: their interface for objectives, and their evaluation."""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.errors import CollectiveTimeout, RankFailed, StoppedError, is_on_every_rank
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.objectives.errors import Fatal
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered
from paropt_hpc.metaheuristics.objectives.extra_outputs import split_result
from paropt_hpc.metaheuristics.objectives.returned_constraints import with_violation
from paropt_hpc.metaheuristics.objectives.timeouts import allowed_seconds
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.metaheuristics.trials.messages import fields_of, record_of
from paropt_hpc.runs import stopped
from paropt_hpc.runs.signals import stop_signal

CONTINUE, PRUNE = 0, 1  # answers to a report; any other answer is the number of a signal


class TrialPruned(Exception):
    """The pruner has stopped the evaluation."""


class Trial:
    """One evaluation, as its objective sees it; like a trial of Optuna.

    Attributes
    ----------
    number : int
        From 0.
    row : ndarray, shape (dimension,), float64
        The point as a row of the space.
    params : dict, ndarray, or scalar
        The values of the point, as `Space.decode` returns them.
    comm : Communicator
        The ranks of this evaluation. Their next one gets it too, unless this one has no value.
    reports : list of (int, float)
        The reported steps and values.
    """

    def __init__(
        self,
        number: int,
        row: NDArray[np.float64],
        params: Any,
        comm: AnyCommunicator,
        ask: Callable[[int, float], int],
        show_life: Callable[[], int] = lambda: 0,
    ) -> None:
        comm = as_communicator(comm)
        self.number, self.row, self.params, self.comm = number, row, params, comm
        self.reports: list[tuple[int, float]] = []
        self._ask = ask
        self._show_life = show_life

    def report(self, step: int, value: float) -> None:
        """Report an intermediate value; collective over `comm`.

        Parameters
        ----------
        step : int
            Ascending, from 1: the epoch, for instance.
        value : float
            Smaller is better; the value of rank 0 counts.

        Raises
        ------
        TrialPruned
            On every rank of `comm`, if the pruner stops this evaluation. Do not catch it.
        StoppedError
            On every rank of `comm`, if a signal has ended the search. Do not catch it.
        """
        step, value = int(step), float(value)
        answer = CONTINUE
        if self.comm.rank == 0:
            self.reports.append((step, value if math.isfinite(value) else math.inf))
            answer = self._ask(step, value)
        answer = int(self.comm.gather_scalars(answer)[0])
        if answer == PRUNE:
            raise TrialPruned(f"evaluation {self.number} was pruned at step {step}")
        if answer != CONTINUE:
            raise stopped(answer, f"in evaluation {self.number}", None)

    def show_life(self) -> int:
        """Report that this evaluation is still running; local, and cheap enough for every step.

        If such reports stop, the search ends with an error at the deadline.

        Returns
        -------
        int
            The number of a signal that has requested a stop; 0 for none.
        """
        return self._show_life()


TrialObjective = Callable[[Trial], Any]


def longest_silence(deadline: float) -> float:
    """Return the seconds without a message after which a rank counts as failed.

    They exceed the deadline: the rank may wait for another one until then before it can report.
    """
    return 1.5 * deadline + 2


class TrialRunner:
    """Runs the trials of a group of ranks, one after the other; all methods are collective.

    `ask` and `send_heartbeat` serve `Trial.report` and `Trial.show_life`.
    """

    def __init__(
        self,
        objective: TrialObjective,
        sampler: Sampler,
        group: Communicator,
        ask: Callable[[int, float], int] = lambda *_: CONTINUE,
        send_heartbeat: Callable[[], int] = lambda: 0,
    ) -> None:
        self._objective, self._space = objective, sampler.space
        self._width = sampler.outputs + sampler.constrained
        self._with_violation = partial(
            with_violation, outputs=sampler.outputs, constrained=sampler.constrained
        )
        self._group, self._is_alone = group, group.size == 1
        self._ask, self._send_heartbeat = ask, send_heartbeat
        self._comm: Communicator | None = None  # the objective's

    def run(self, number: int, row: Rows) -> Record | int:
        """Return the record of a trial, or the number of the signal that has stopped it."""
        start = time.perf_counter()
        try:
            if isinstance(self._objective, _OfRows):  # it needs no `Trial`
                record = self._objective.record(number, row)
            else:
                record = self._call(number, row)
            signal = 0
        except StoppedError as error:
            record, signal = Record(number, row, []), error.signal
        record.seconds = time.perf_counter() - start
        if not self._is_alone:
            record, signal = self._agreed(record, signal)
        elif self._comm is not None and self._is_spoiled(record):
            self.close()
        return signal or record

    def close(self) -> None:
        """Free the objective's communicator."""
        if self._comm is not None:
            with suppress(RankFailed):
                self._comm.free()
            self._comm = None

    def _call(self, number: int, row: Rows) -> Record:
        """Return the result of a trial on this rank; errors of its code do not end the search."""
        comm = self._communicator()
        trial = Trial(number, row, self._space.decode(row), comm, self._ask, self._send_heartbeat)
        record = Record(number, row.copy(), [], evaluation.Status.PRUNED, reports=trial.reports)
        try:
            value, record.extras = split_result(self._objective(trial))
            value = self._with_violation(value, record.extras)
            values, record.status, record.cause = evaluation.checked_value(value, self._width)
            record.values = [] if values is None else np.ravel(values).tolist()
        except TrialPruned:
            pass
        except (StoppedError, CollectiveTimeout):
            raise  # a signal has come or a rank hangs, so the search must end
        except Fatal as error:
            record.status, record.cause = evaluation.Status.FATAL, str(error)
        except _Failed as error:
            (failed,) = error.args
            record.status, record.cause, record.extras = failed.status, failed.cause, failed.extras
        except (Exception, SystemExit) as error:
            record.status, record.cause = evaluation.Status.RAISED, evaluation.cause_of(error)
            if not is_on_every_rank(error):
                comm.interrupt(record.cause)  # others may wait for this rank
        return record

    def _communicator(self) -> Communicator:
        """Return the objective's communicator, without the settings of the last trial."""
        if (comm := self._comm) is None:
            comm = self._comm = self._group.split(0)
        if comm.timeout != self._group.timeout:
            comm.timeout = self._group.timeout
        if (traffic := comm.traffic).listener is not None:
            comm.listen(None)
        traffic.reset()
        return comm

    def _is_spoiled(self, record: Record) -> bool:
        """Return whether the next trial needs a new communicator: messages may be left in this."""
        transport = self._comm and self._comm.transport
        return not record.values or bool(transport and (transport.failed or transport.freed))

    def _agreed(self, record: Record, signal: int) -> tuple[Record, int]:
        """Return the result of the whole group: that of its first rank, or the first fault."""
        group = self._group
        own = signal, record.seconds, self._is_spoiled(record)
        with group.patience(longest_silence(group.timeout)):
            signal, seconds, is_spoiled = group.gather_vectors(own).max(axis=0).tolist()
        if is_spoiled:
            ranks = gather_json(group, fields_of(record))
            self.close()
            fields = _first_fault(ranks) | {"reports": record.reports}
            record = record_of(record.number, record.row, fields)
        record.seconds = seconds
        return record, int(signal)


def _first_fault(ranks: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the result of the first rank that has failed by itself, or else of the first rank."""
    faults = [one["cause"].partition(":")[0] for one in ranks]
    worst = min(
        range(len(ranks)), key=lambda r: (not faults[r], faults[r] == RankFailed.__name__, r)
    )
    prefix = f"rank {worst} of the evaluation: " * (len({*faults}) > 1)
    return ranks[worst] | {"cause": prefix + ranks[worst]["cause"]}


class _Failed(Exception):
    """An objective of rows has returned a failure, whose record is the argument."""

    def __str__(self) -> str:
        return str(self.args[0].cause)


class _OfRows:
    """An objective of rows as one of trials."""

    def __init__(self, objective: evaluation.Objective) -> None:
        self._objective = objective
        self.seconds_allowed = allowed_seconds(objective)

    def __call__(self, trial: Trial) -> Any:
        record = self.record(trial.number, trial.row)
        if record.status:
            raise _Failed(record)
        value = np.array(record.values) if len(record.values) > 1 else record.values[0]
        return {"value": value, **record.extras} if record.extras else value

    def record(self, number: int, row: Rows) -> Record:
        """Evaluate a row; raise StoppedError if a signal prevents that."""
        try:
            with numbered((number,)):
                results = self._objective(row[None])
        except (StoppedError, CollectiveTimeout):
            raise
        except (Exception, SystemExit) as error:  # of a user's own class
            return Record(number, row, [], evaluation.Status.RAISED, evaluation.cause_of(error))
        extras = results.extras.get(0) if results.extras else None
        if (status := results.status.item(0)) == evaluation.SKIPPED:
            raise stopped(stop_signal(), "in an evaluation", None)
        if status:
            return Record(number, row, [], status, results.texts.get(0, ""), extras=extras)
        values = results.f.ravel().tolist()
        if results.violation is not None:
            values.append(results.violation.item(0))
        return Record(number, row, values, extras=extras)


def trial_objective(objective: evaluation.Objective) -> TrialObjective:
    """Return an objective of rows as an objective for `run_trials`."""
    return _OfRows(objective)
