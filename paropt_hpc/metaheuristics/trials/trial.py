"""Trials: their interface for objectives, and their evaluation."""

import json
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.comm import Communicator
from paropt_hpc.comm._adoption import AnyCommunicator, as_communicator
from paropt_hpc.errors import CollectiveTimeout, RankFailed, StoppedError, is_on_every_rank
from paropt_hpc.metaheuristics.objectives._durations import allowed_seconds
from paropt_hpc.metaheuristics.objectives._failure_log import details_of
from paropt_hpc.metaheuristics.objectives.evaluation import (
    SKIPPED,
    Objective,
    Status,
    cause_of,
    checked_value,
)
from paropt_hpc.metaheuristics.objectives.numbering import numbered
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.runs import stopped
from paropt_hpc.runs.signals import stop_signal

__all__ = ["CONTINUE", "PRUNE", "Trial", "TrialObjective", "TrialPruned", "trial_objective"]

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
        The ranks of this evaluation; freed after it.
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


def try_out(
    objective: TrialObjective,
    sampler: Sampler,
    group: Communicator,
    task: dict[str, Any],
    ask: Callable[[int, float], int],
    show_life: Callable[[], int],
) -> dict[str, Any]:
    """Evaluate a trial and return its result as a message; collective over its ranks."""
    start = time.perf_counter()
    comm = group.split(0)  # for this trial alone, so that no fault affects the next one
    row = np.array(task["row"])
    trial = Trial(task["number"], row, sampler.space.decode(row), comm, ask, show_life)
    own = _outcome(objective, trial, sampler.outputs + sampler.constrained)
    with group.patience(longest_silence(group.timeout)):
        ranks = [json.loads(text) for text in group.gather_texts(json.dumps(own))]
    faults = [one["cause"].partition(":")[0] for one in ranks]
    with suppress(RankFailed):
        comm.free()
    worst = min(
        range(len(ranks)), key=lambda r: (not faults[r], faults[r] == RankFailed.__name__, r)
    )
    message: dict[str, Any] = ranks[worst]
    if len({*faults}) > 1:
        message["cause"] = f"rank {worst} of the evaluation: {message['cause']}"
    message |= {"reports": trial.reports, "seconds": time.perf_counter() - start}
    if not sampler.space.is_plain:  # rank 0 has no time for it
        message["row"] = as_in_table(sampler.space, row).tolist()
    return message


def as_in_table(space: Space, row: Rows) -> Rows:
    """Return a row as a resumed run reads it from the table."""
    if space.is_plain:
        return np.clip(row, space.lower, space.upper)
    return space.encode(space.decode(row))


def _outcome(objective: TrialObjective, trial: Trial, width: int) -> dict[str, Any]:
    """Return the result of a trial on this rank; errors of its code do not end the search."""
    values, status, cause = None, int(Status.PRUNED), ""
    try:
        values, status, cause = checked_value(objective(trial), width)
    except TrialPruned:
        pass
    except StoppedError as error:
        return {"signal": error.signal, "cause": ""}
    except CollectiveTimeout:
        raise  # a rank hangs, so the search must end
    except _Failed as error:
        status, cause = error.status, error.args[0]
    except (Exception, SystemExit) as error:
        status, cause = Status.RAISED, cause_of(error)
        if not is_on_every_rank(error):
            trial.comm.interrupt(cause)  # others may wait for this rank
    found = [] if values is None else np.atleast_1d(values).tolist()
    details = {"details": details_of(cause)} if cause else {}
    return {"values": found, "status": int(status), "cause": cause, **details}


class _Failed(Exception):
    """An objective of rows has returned a failure."""

    def __init__(self, status: int, cause: str) -> None:
        super().__init__(cause)
        self.status = status


def trial_objective(objective: Objective) -> TrialObjective:
    """Return an objective of rows as an objective for `run_trials`."""

    def evaluate(trial: Trial) -> Any:
        with numbered([trial.number]):
            results = objective(trial.row[None])
        if results.status[0] == SKIPPED:
            raise stopped(stop_signal(), "in an evaluation", None)
        if results.status[0]:
            raise _Failed(int(results.status[0]), results.texts.get(0, ""))
        (values,) = results.columns()
        return values if len(values) > 1 else values[0]

    vars(evaluate)["_paropt_allowed_seconds"] = allowed_seconds(objective)
    return evaluate
