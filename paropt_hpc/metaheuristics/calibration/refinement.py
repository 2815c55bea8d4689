"""The last stage of a search against measurements, or the only one of least squares."""

import contextlib
import itertools
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import broadcast_json
from paropt_hpc.errors import install_hint
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.calibration.function_model import FunctionModel
from paropt_hpc.metaheuristics.calibration.history import History
from paropt_hpc.metaheuristics.calibration.jacobian import Differences, real_columns
from paropt_hpc.metaheuristics.calibration.least_squares import refine, refine_many
from paropt_hpc.metaheuristics.calibration.levenberg_marquardt import Minimum
from paropt_hpc.metaheuristics.calibration.model import Model
from paropt_hpc.metaheuristics.calibration.program_model import ProgramModel
from paropt_hpc.metaheuristics.calibration.residuals import BudgetSpent
from paropt_hpc.metaheuristics.calibration.simulations import Simulations
from paropt_hpc.metaheuristics.history.latest_evaluations import note_records
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.history.table import Table
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Scalar, Tally
from paropt_hpc.metaheuristics.objectives.residuals import SumOfSquares
from paropt_hpc.metaheuristics.problem import Problem, broadcast_records
from paropt_hpc.metaheuristics.progress import (
    Moment,
    Monitor,
    Outcome,
    Snapshot,
    count_failures,
    is_constant,
    plain,
)
from paropt_hpc.metaheuristics.samplers.sequences import Halton
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.settings.sections import ABSOLUTE_SIGMA
from paropt_hpc.runs import StopRequest, stopped


class Ending(NamedTuple):
    """The entries ``reason`` and ``fault`` of a summary."""

    reason: str
    fault: str | None = None


def ending_of(minimum: Minimum | None, confirmed: bool, limit: str, remedy: str) -> Ending:
    """Return the ending at a minimum; `limit` names the budget, and `remedy` how to get more."""
    if minimum is not None and minimum.converged:
        if confirmed:
            return Ending("convergence")
        return Ending(
            limit, f"the budget has ended before other starts confirmed the fit; {remedy}"
        )
    if minimum is not None and minimum.is_blocked:
        return Ending(
            "failures" if minimum.has_ended else limit,
            "least squares has not converged: the program fails on the way to a better fit; "
            "remove the cause of these failures, or set bounds that exclude them",
        )
    if minimum is not None and minimum.has_ended:
        return Ending(
            "no progress",
            "least squares has not converged: the misfit slopes at the best point, but no step "
            "lowers it; look for a jump in the output, or tighten the tolerance of the solver",
        )
    return Ending(limit, f"least squares has not converged within the budget; {remedy}")


@dataclass
class Calibration:
    """Refines the outcome of a search by least squares, and describes the fit."""

    config: SearchConfig
    comm: Communicator
    problem: Problem
    #: of a `Program` with measurements, or a `SumOfSquares`
    objective: Objective
    #: on rank 0, if evaluations are saved
    table: Path | None
    observer: Callable[[Moment, float], object] | None
    monitor: Monitor | None = None

    def __post_init__(self) -> None:
        self._model = self._model_of(self.objective)
        self._started = time.perf_counter()

    def _model_of(self, objective: Objective) -> Model:
        if isinstance(objective, SumOfSquares):
            is_absolute = bool(self.config.algorithm.options().get(ABSOLUTE_SIGMA))
            space = self.problem.columns.space
            return FunctionModel(objective.with_residuals, space, absolute_sigma=is_absolute)
        assert isinstance(objective, Scalar)
        return ProgramModel(objective)

    def run(self, before: Outcome) -> tuple[Outcome, int]:
        """Return the new outcome, and how many of its evaluations a resumed run had; collective."""
        with StopRequest("the running evaluations") as request:
            simulations = Simulations(self.comm, self._model, request)
            records, news = simulations.led_by(lambda: self._lead(simulations, before)) or ([], {})
        records = broadcast_records(self.comm, records)
        note_records(self.problem.columns.space, records)
        news = broadcast_json(self.comm, news)
        outcome = self._outcome(before, records, news)
        if simulations.signal:
            where = f"after {outcome.evaluations} evaluations"
            if outcome.best_x is not None:
                point = self.problem.columns.space.decode(outcome.best_x)
                where += f", the best value so far is {outcome.best_f:.6g} at {point}"
            raise stopped(simulations.signal, where, self.config.folder)
        return outcome, news["resumed"]

    def _outcome(self, before: Outcome, records: list[Record], news: dict[str, Any]) -> Outcome:
        same = all(one.values[0] == before.best_f for one in records if one.values)
        outcome = replace(
            before,
            evaluations=before.evaluations + len(records),
            seconds=before.seconds + time.perf_counter() - self._started,
            reason=news["reason"],
            fit=news["fit"],
            constant=is_constant(records) if before.best_x is None else before.constant and same,
        )
        best = self.problem.columns.best(records)
        # The value of a noisy objective stays its mean.
        if best is not None and not self.config.objective.noisy and best.values[0] < before.best_f:
            extras = [best.extras] if best.extras else ()
            outcome = replace(outcome, best_x=best.row, best_f=best.values[0], extras=extras)
        return count_failures(outcome, records)

    def _lead(
        self, simulations: Simulations, before: Outcome
    ) -> tuple[list[Record], dict[str, Any]]:
        columns = self.problem.columns
        doubts_names = self.problem.doubts_names and before.best_x is None
        history = History(
            columns.space, self._model, simulations, self._budget(before),
            None if self.table is None else Table(columns, self.table),
            Tally(self.config.run.max_failures, doubts_names=doubts_names),
            number=before.evaluations + (before.generations > 0),  # islands count from 1
            exact=self.config.algorithm.is_least_squares,
        )  # fmt: skip
        history.observer = lambda: self._tell(history, before)
        resumed = len(history.records)
        stage = self._alone if self.config.algorithm.is_least_squares else self._refined
        minimum, ending = stage(history, before)
        reason, fault = Ending("target") if history.has_reached_target else ending
        if history.halt:
            reason, fault = Ending(history.halt)
        fit = None
        if history.best is not None:
            fit = self._model.report(history.best, columns, minimum, fault)
            wanted = self.config.algorithm.refine and not self.config.objective.noisy
            if wanted and not self.config.refines:
                fit["warnings"].append(f"least squares needs SciPy: {install_hint('scipy')}")
        return history.records, {"reason": reason, "fit": plain(fit), "resumed": resumed}

    def _budget(self, before: Outcome) -> Budget:
        """Return what the search has left, and at least what was reserved."""
        given, reserved = self.config.budget, self.config.refinements
        evaluations = None if self.config.algorithm.is_least_squares else reserved
        if given.evaluations is not None:
            evaluations = max(given.evaluations - before.evaluations, reserved, 1)
        seconds = given.seconds and max(given.seconds - before.seconds, 1e-9)
        if evaluations is None and seconds is None:
            evaluations = self.config.default_evaluations
        return Budget(evaluations, target=given.target, seconds=seconds)

    def _alone(self, history: History, before: Outcome) -> tuple[Minimum | None, Ending]:
        """Return what least squares finds as the whole search, and how it ends."""
        minimum, confirmed = self._from_many_starts(history, before)
        minimum, limit = _unless_beaten(minimum, history), _limit(history)
        if history.is_exhausted and not confirmed and not history.is_late:
            return minimum, Ending("exhausted")  # there are no other points to compare with
        remedy = f"raise budget.{limit}" + ", and resume" * (self.table is not None)
        return minimum, ending_of(minimum, confirmed, limit, remedy)

    def _refined(self, history: History, before: Outcome) -> tuple[Minimum | None, Ending]:
        """Return what least squares makes of the best point of a search, and how both end."""
        start, inherited = before.best_x, history.inherited
        if start is not None and not self.config.refines:
            with contextlib.suppress(BudgetSpent):
                history(start[None])  # for the residuals
        if start is None or not self.config.refines:
            return None, Ending(before.reason)
        if inherited is not None and inherited.misfit <= before.best_f:
            start = inherited.row
        minimum = _unless_beaten(refine(history, start, Differences(history)), history)
        if (minimum is not None and minimum.converged) or not len(real_columns(history.space)):
            return minimum, Ending(before.reason)
        # A larger budget would go to the other algorithm.
        remedy = "start algorithm.name = 'least-squares' with this point as algorithm.start"
        return minimum, ending_of(minimum, False, _limit(history), remedy)

    def _from_many_starts(self, history: History, before: Outcome) -> tuple[Minimum | None, bool]:
        space = history.space
        starts = [row for row in (self.problem.guess, before.best_x) if row is not None]
        starts[:0] = [] if history.inherited is None else [history.inherited.row]
        sequence = map(Halton(space, seed=self.config.run.seed).suggest, itertools.count())
        points = itertools.chain([(space.lower + space.upper) / 2], sequence)
        return refine_many(history, self._model, starts, points)

    def _tell(self, history: History, before: Outcome) -> None:
        count, found = before.evaluations + len(history.records), history.best
        if self.monitor is not None and self.monitor.is_active and found and not history.halt:
            now = Snapshot(0, count, np.array(found.row), history.misfit, 0.0, None, None, False)
            history.halt = self.monitor(now)
        if self.observer is not None:
            best = min(before.best_f, history.misfit)
            seconds = before.seconds + time.perf_counter() - self._started
            self.observer(Moment(0, count, best, math.nan, math.nan), seconds)


def _unless_beaten(minimum: Minimum | None, history: History) -> Minimum | None:
    """Return a minimum; without its errors and its convergence if the best point is another."""
    if minimum is not None and history.misfit < 0.5 * minimum.misfit - minimum.noise - 1e-6:
        return Minimum(minimum.row, minimum.residuals)
    return minimum


def _limit(history: History) -> str:
    return "seconds" if history.is_late else "evaluations"
