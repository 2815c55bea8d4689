"""Samplers and pruners of Optuna, and Optuna studies made from tables of evaluations."""

import importlib.util
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Any

import numpy as np

from paropt_hpc._util.affinity import loading_openmp
from paropt_hpc._util.integers import whole_numbers
from paropt_hpc._util.pickle_hooks import added_attributes
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.algorithms.algorithm import one_of
from paropt_hpc.metaheuristics.algorithms.nsga2 import best_first
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.samplers.sampler import Sampler, register_sampler
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.metaheuristics.variables import Categorical, Integer, Permutation, Real, Variable

PRUNERS = ("median", "asha", "hyperband")
_PLAIN = (str, int, float, bool, type(None))  # types of choices that Optuna supports
_MIN_POINTS, _MAX_POINTS = 10, 2000  # fewest that `importance` needs, most that it uses
# Optuna reads all trials of a study for each decision. A full study is replaced by a smaller one.
_MAX_TRIALS, _KEPT_BEST, _KEPT_LATEST = 1000, 200, 600


def _optuna() -> ModuleType:
    try:
        import optuna
    except ImportError:
        raise ConfigError(f"this search needs Optuna: {install_hint('optuna')}") from None
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    return optuna


@added_attributes(_raw=lambda _: [])
class Distributions:
    """A space in Optuna's terms: a distribution for each column; ConfigError for a permutation.

    With `for_model` a variable on the scale asinh, which Optuna lacks, is given by its column.
    """

    def __init__(self, space: Space, *, for_model: bool = False) -> None:
        self.space, self._columns = space, Columns(space)
        self._raw: list[int] = []  # the columns that stand for themselves
        kinds = _optuna().distributions
        names, self.of = iter(self._columns.names), {}
        for name, variable in space.variables.items():
            if isinstance(variable, Permutation):
                raise ConfigError(f"Optuna supports no permutations, {name or 'the space'} is one")
            for column in range(*space.columns[name].indices(space.dimension)):
                if for_model and getattr(variable, "asinh", False):
                    self._raw.append(column)
                    ends = float(space.lower[column]), float(space.upper[column])
                    self.of[next(names)] = kinds.FloatDistribution(*ends)
                else:
                    self.of[next(names)] = _distribution(kinds, variable, space, column)

    def row(self, params: Mapping[str, Any]) -> Rows:
        """Return the row of Optuna's parameters."""
        cells = [params[name] for name in self._columns.names]
        values = {}
        for name, variable in self.space.variables.items():
            own = cells[self.space.columns[name]]
            if isinstance(variable, Categorical):
                own = [variable.choices[_labels(variable).index(own[0])]]
            values[name] = own[0] if variable.size is None else own
        row = self.space.encode(values if self.space.named else values[""])
        row[self._raw] = [cells[column] for column in self._raw]
        return row

    def params(self, row: Rows) -> dict[str, Any]:
        """Return a row as Optuna's parameters."""
        point = list(self._columns.points(row[None])[0])
        for column in self._raw:
            point[column] = float(self.space.clip(row)[column])
        return {
            name: value if isinstance(value, _PLAIN) else str(value)
            for name, value in zip(self._columns.names, point, strict=True)
        }


def _labels(variable: Categorical) -> list[Any]:
    return [one if isinstance(one, _PLAIN) else str(one) for one in variable.choices]


def _distribution(kinds: Any, variable: Variable, space: Space, column: int) -> Any:
    if isinstance(variable, Real | Integer) and variable.step:
        kind = kinds.FloatDistribution if isinstance(variable, Real) else kinds.IntDistribution
        last = variable.decode(space.upper[[column]]).item()
        return kind(variable.low, last, step=variable.step)
    if isinstance(variable, Real):
        low, high = (variable.low, variable.high) if variable.log or variable.asinh else (
            float(space.lower[column]), float(space.upper[column])
        )  # fmt: skip
        return kinds.FloatDistribution(low, high, log=variable.log)
    if isinstance(variable, Integer):
        return kinds.IntDistribution(variable.low, variable.high, log=variable.log)
    choices = _labels(variable) if isinstance(variable, Categorical) else (False, True)
    return kinds.CategoricalDistribution(tuple(choices))


@whole_numbers
@dataclass(kw_only=True, eq=False)
class OptunaSampler(Sampler):
    """Suggests points by an Optuna sampler, from finished and running evaluations.

    A suggestion depends on the seed, its number and these evaluations. A resumed search on one rank
    thus gives the same result as an uninterrupted one.

    The model uses at most 1,000 evaluations: the best and the latest.

    Raises
    ------
    ConfigError
        If Optuna is not installed.
    """

    follows_start = True
    startup: int = 10

    def __post_init__(self) -> None:
        self._optuna = _optuna()
        self._distributions = Distributions(self.space, for_model=True)
        self._study: Any = None
        self._model: list[Record] = []
        self._missing: list[Record] = []  # of the model, not yet in the study
        self._asked: dict[int, Any] = {}  # running trials

    def _new_sampler(self, **options: Any) -> Any:
        raise NotImplementedError

    def suggest(self, number: int) -> Rows:
        """Return the point that the model suggests, given the running evaluations."""
        return self._draw(number, philox(self.seed, "trial", number))

    def _draw(self, number: int, rng: np.random.Generator) -> Rows:
        self._withdraw(number)
        self._update_study()
        seed = int(rng.integers(2**32))
        self._study.sampler = self._new_sampler(n_startup_trials=self.startup, seed=seed)
        trial = self._asked[number] = self._study.ask(self._distributions.of)
        return self._distributions.row(trial.params)

    def tell(self, record: Record) -> None:
        """Learn from an evaluation that has ended; a pruned one counts with its last value."""
        self._model.append(record)
        trial = self._asked.get(record.number)
        if (
            self._study
            and trial
            and self._is_same(self._distributions.row(trial.params), record.row)
        ):
            _finish(self._optuna, self._study, self._asked.pop(record.number), record, self.outputs)
        else:
            self._withdraw(record.number)
            self._missing.append(record)
        if len(self._model) > _MAX_TRIALS:
            older, latest = self._model[:-_KEPT_LATEST], self._model[-_KEPT_LATEST:]
            self._model = _best(older, self.outputs) + latest
            self._study, self._missing = None, list(self._model)

    def _withdraw(self, number: int) -> None:
        """Take back a suggestion that is not evaluated; models ignore failed trials."""
        if (trial := self._asked.pop(number, None)) and self._study:
            self._study.tell(trial, state=self._optuna.trial.TrialState.FAIL)

    def _update_study(self) -> None:
        """Add the missing records; not in `tell`, since most of a long table are never needed."""
        is_new = self._study is None
        if is_new:
            self._study = self._optuna.create_study(directions=["minimize"] * self.outputs)
        for record in self._missing:
            trial = self._trial_at(self._distributions.params(record.row))
            _finish(self._optuna, self._study, trial, record, self.outputs)
        self._missing.clear()
        if is_new:
            self._asked = {key: self._trial_at(old.params) for key, old in self._asked.items()}

    def _trial_at(self, params: Mapping[str, Any]) -> Any:
        self._study.enqueue_trial(params)
        return self._study.ask(self._distributions.of)


def _best(records: list[Record], outputs: int) -> list[Record]:
    """Return the best `_KEPT_BEST` successes, in the order in which they ended."""
    done = [record for record in records if record.status == Status.OK]
    if len(done) <= _KEPT_BEST:
        return done
    values = np.array([record.values for record in done])
    f, violation = values[:, :outputs], values[:, outputs:].sum(axis=1)
    order = np.lexsort((f[:, 0], violation)) if outputs == 1 else best_first(f, violation)
    return [done[i] for i in np.sort(order[:_KEPT_BEST])]


def _finish(optuna: Any, study: Any, trial: Any, record: Record, outputs: int) -> None:
    states = optuna.trial.TrialState
    for violation in record.values[outputs:]:
        trial.set_constraint("violation", violation)
    for step, value in record.reports if outputs == 1 else ():
        trial.report(value, step)
    if record.status == Status.OK:
        study.tell(trial, list(record.values[:outputs]))
    else:
        pruned = record.status == Status.PRUNED
        study.tell(trial, state=states.PRUNED if pruned else states.FAIL)


@register_sampler("tpe")
class Parzen(OptunaSampler):
    """Tree-structured Parzen estimators: for many evaluations and categorical variables.

    See J. Bergstra et al., "Algorithms for hyperparameter optimization", NIPS 2011.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`.
    startup : int
        Number of random points before the model is used.
    """

    def _new_sampler(self, **options: Any) -> Any:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # multivariate is experimental
            return self._optuna.samplers.TPESampler(multivariate=True, **options)


@register_sampler("gp")
class GaussianProcess(OptunaSampler):
    """A Gaussian process: for few expensive evaluations; needs torch.

    Parameters
    ----------
    space, seed, outputs, constrained
        See `Sampler`.
    startup : int
        Number of random points before the model is used.
    """

    def _new_sampler(self, **options: Any) -> Any:
        if importlib.util.find_spec("torch") is None:
            raise ConfigError(f"'gp' needs torch: {install_hint('torch')}; or use 'tpe'")
        with loading_openmp():  # Optuna would import it later
            importlib.import_module("torch")
        return self._optuna.samplers.GPSampler(**options)

    def tell(self, record: Record) -> None:
        """Learn from an evaluation that has ended."""
        # Optuna standardises values only if they spread by 1e-10. A power of two moves this limit
        # to 1e-70 without rounding; the squares of the clipped values stay finite.
        values = np.ldexp(np.clip(record.values, -1e90, 1e90), 200)
        super().tell(replace(record, values=values.tolist()))


class Pruner:
    """Stops evaluations with bad intermediate values early, by Optuna; on rank 0 only.

    It compares with the latest evaluations, at most 1,000.

    Parameters
    ----------
    name : str
        ``median`` stops evaluations worse than the median at the same step; ``asha`` (L. Li et al.,
        MLSys 2020) and ``hyperband`` (L. Li et al., JMLR 2018) those not among the best of a rung.
    first : int
        First step after which it may stop evaluations.
    factor : int
        Reduction factor of ``asha`` and ``hyperband``: one in `factor` evaluations continues.

    Raises
    ------
    ConfigError
        If Optuna is not installed.
    """

    @whole_numbers
    def __init__(self, name: str, first: int = 1, factor: int = 3) -> None:
        one_of("pruner", name, PRUNERS)
        if first < 1 or factor < 2:
            raise ConfigError(
                f"first must be at least 1 and factor at least 2, got {first} and {factor}"
            )
        self._optuna = _optuna()
        pruners = self._optuna.pruners
        rungs = {"min_resource": first, "reduction_factor": factor}
        self._pruner = {
            "median": lambda: pruners.MedianPruner(n_warmup_steps=first),
            "asha": lambda: pruners.SuccessiveHalvingPruner(**rungs),
            "hyperband": lambda: pruners.HyperbandPruner(**rungs),
        }[name]()
        self._study: Any = None
        self._ended: list[Record] = []
        self._missing: list[Record] = []  # of those, not yet in the study
        self._running: dict[int, Any] = {}
        self._reports: dict[int, list[tuple[int, float]]] = {}  # of the running evaluations

    def prunes(self, number: int, step: int, value: float) -> bool:
        """Record an intermediate value; return whether the evaluation should stop."""
        self._update_study()
        reports = self._reports.setdefault(number, [])
        if number not in self._running:
            self._running[number] = self._replayed(reports)
        reports.append((step, value))
        self._running[number].report(value, step)
        return bool(self._running[number].should_prune())

    def tell(self, record: Record) -> None:
        """Record an evaluation that has ended, in this run or an earlier one."""
        self._reports.pop(record.number, None)
        self._ended.append(record)
        if trial := self._running.pop(record.number, None):
            _finish(self._optuna, self._study, trial, replace(record, reports=()), 1)
        else:
            self._missing.append(record)
        if len(self._ended) > _MAX_TRIALS:
            del self._ended[:-_KEPT_LATEST]
            self._study, self._missing, self._running = None, list(self._ended), {}

    def _update_study(self) -> None:
        if self._study is None:
            # Hyperband finds the bracket of a trial from its number and the name of the study.
            self._study = self._optuna.create_study(study_name="pruner", pruner=self._pruner)
        for record in self._missing:
            if record.reports:
                trial = self._replayed(record.reports)
                _finish(self._optuna, self._study, trial, replace(record, reports=()), 1)
        self._missing.clear()

    def _replayed(self, reports: Sequence[tuple[int, float]]) -> Any:
        """Return a new trial that has made these reports."""
        trial = self._study.ask()
        for step, value in reports:
            trial.report(value, step)
            trial.should_prune()  # enters the value in its rung
        return trial


def study_of(records: Sequence[Record], columns: Columns, **options: Any) -> Any:
    """Return evaluations as an Optuna study, for its plots, importance measures and dashboard.

    Parameters
    ----------
    records : sequence of Record
    columns : Columns
    options
        Options of ``optuna.create_study``.
    """
    directions = ["minimize" if sign > 0 else "maximize" for sign in columns.signs]
    study = _optuna().create_study(directions=directions, **options)
    add_records(study, records, columns)
    return study


def add_records(study: Any, records: Sequence[Record], columns: Columns) -> None:
    """Add evaluations to a study that `study_of` has made."""
    optuna, distributions = _optuna(), Distributions(columns.space)
    states = optuna.trial.TrialState
    named = {Status.OK: states.COMPLETE, Status.PRUNED: states.PRUNED}
    named[Status.INFEASIBLE] = states.PRUNED
    for record in records:
        done = record.status == Status.OK
        study.add_trial(
            optuna.trial.create_trial(
                state=named.get(Status(record.status), states.FAIL),
                values=list(record.values[: columns.outputs]) if done else None,
                params=distributions.params(record.row),
                distributions=distributions.of,
                intermediate_values=dict(record.reports),
                constraints={"violation": record.values[-1]}
                if columns.constrained and done
                else None,
                user_attrs={  # the number of a trial is its place in the study
                    "number": record.number,
                    "island": record.island,
                    "cause": record.cause,
                    "violation": list(record.values[columns.outputs :]),
                },
            )
        )


def importance(columns: Columns, records: Sequence[Record]) -> dict[str, float]:
    """Return the importance of each variable for a good value; the sum is 1.

    S. Watanabe et al., "PED-ANOVA: efficiently quantifying hyperparameter importance in arbitrary
    subspaces", IJCAI 2023.

    Returns
    -------
    dict of str to float
        The most important first; empty without Optuna 5, for several objectives, for a
        permutation, and for fewer than ten points.
    """
    done = [record for record in records if record.status == Status.OK]
    unknown = columns.outputs > 1 or "permutation" in columns.space.kinds
    if len(done) < _MIN_POINTS or unknown or importlib.util.find_spec("optuna") is None:
        return {}
    if int(_optuna().__version__.split(".")[0]) < 5:  # a site's modules may bring one unasked
        return {}
    done = done[:: -(-len(done) // _MAX_POINTS)]
    measures = _optuna().importance
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Optuna calls the measure experimental
        evaluator = measures.PedAnovaImportanceEvaluator()
        found = measures.get_param_importances(study_of(done, columns), evaluator=evaluator)
    return {name: float(share) for name, share in found.items()}
