"""The settings of a search, and the objects that they define."""

import logging
import re
import tomllib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field, model_validator

from paropt_hpc._util import nfs
from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.errors import ConfigError, install_hint
from paropt_hpc.metaheuristics import objectives
from paropt_hpc.metaheuristics.algorithms.algorithm import (
    ALGORITHMS,
    Algorithm,
    check_nbytes,
    listed_names,
)
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.history.table import has_values
from paropt_hpc.metaheuristics.islands.migration import Migration, make_islands
from paropt_hpc.metaheuristics.objectives.benchmark_functions import function
from paropt_hpc.metaheuristics.objectives.build import build_objective
from paropt_hpc.metaheuristics.objectives.config import MAY_CHANGE, ObjectiveConfig
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Vectorised
from paropt_hpc.metaheuristics.objectives.measured_config import MeasuredConfig
from paropt_hpc.metaheuristics.objectives.tsplib import Tour, read_tsplib
from paropt_hpc.metaheuristics.samplers.sampler import SAMPLERS, Sampler, make_sampler
from paropt_hpc.metaheuristics.settings import variables
from paropt_hpc.metaheuristics.settings.default_algorithm import Traits, default_algorithm
from paropt_hpc.metaheuristics.settings.parallelism import PER_VARIABLE, Sizes, asynchronous_form
from paropt_hpc.metaheuristics.settings.sections import (
    ABSOLUTE_SIGMA,
    LEAST_SQUARES,
    AlgorithmConfig,
    BudgetConfig,
    IslandsConfig,
    SearchRunConfig,
)
from paropt_hpc.metaheuristics.settings.variables import MAX_VARIABLES, VariableConfig, build_space
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.runs.file_errors import exists, read_if_exists
from paropt_hpc.runs.run_folder import has_earlier_rules
from paropt_hpc.settings import Section, load, validate

__all__ = ["VariableConfig", "build_space"]

_LOG = logging.getLogger(__name__)
_MAX_COMPLETE = 1000  # islands that are all neighbours
_REPEATS, _MAX_REPEATS = 40, 200  # of a noisy objective: without a budget of evaluations, with one
_REFINEMENTS, _LEAST_SQUARES = 20, 100  # Jacobians: after another algorithm, and without a budget
_NOT_COMPARED = {"measured": {"__all__": {"encoding", "decimal"}}}  # `digests` has what was read
_SELECTORS = {"label", "pattern", "json_key"}
_ASKED = "_asked_names"  # no setting, so it is neither stored nor compared
_UNTUNED = "_untuned_algorithm"  # likewise


@renamed_attributes(_paropt_names="_asked_names", _paropt_untuned="_untuned_algorithm")
class SearchConfig(Section):
    """All settings of a search."""

    objective: ObjectiveConfig = ObjectiveConfig()
    space: dict[str, VariableConfig] = Field(default={})
    measured: dict[str, MeasuredConfig] = Field(default={})
    algorithm: AlgorithmConfig = AlgorithmConfig()
    islands: IslandsConfig = IslandsConfig()
    budget: BudgetConfig = BudgetConfig()
    run: SearchRunConfig = SearchRunConfig()

    @model_validator(mode="after")
    def _is_possible(self) -> "SearchConfig":
        if self.islands.asynchronous and self.islands.count < 2:
            raise ValueError("islands.asynchronous needs islands.count of at least 2")
        if self.islands.asynchronous and self.run.checkpoint_every:
            raise ValueError(
                "run.checkpoint_every needs synchronous islands; others save on their own"
            )
        if self.run.asynchronous and self.islands != IslandsConfig():
            raise ValueError(
                "run.asynchronous is for one population; with [islands] set islands.asynchronous"
            )
        if self.algorithm.is_sampler:
            if idle := self.run.only_for_populations():
                raise ValueError(
                    f"run.{idle} does nothing with algorithm {self.algorithm.name!r}, which has no "
                    "generations; remove it"
                )
            if self.islands != IslandsConfig() or self.budget.generations:
                raise ValueError(
                    f"algorithm {self.algorithm.name!r} has no generations: [islands] and "
                    "budget.generations do nothing; remove them"
                )
        elif self.algorithm.name != "auto" and (
            self.algorithm.pruner != "none" or self.run.parts > 1 or self.objective.train
        ):
            name = self.algorithm.name
            is_known = not isinstance(name, str) or name in (*ALGORITHMS, LEAST_SQUARES)
            raise ValueError(
                "algorithm.pruner, run.parts and objective.train need an algorithm without "
                f"generations: one of {', '.join(sorted(SAMPLERS))}, got {name!r}"
                + ("" if is_known else ", which is an unknown name")
            )
        if self.run.part >= self.run.parts:
            raise ValueError(f"run.part must be below {self.run.parts}, got {self.run.part}")
        return self

    @model_validator(mode="after")
    def _is_within_limits(self) -> "SearchConfig":
        about, islands, budget = self.objective, self.islands, self.budget.evaluations
        if about.dimension > MAX_VARIABLES:
            raise ValueError(
                f"objective.dimension must be at most {MAX_VARIABLES:,}, got {about.dimension:,}"
            )
        if islands.topology == "complete" and islands.count > _MAX_COMPLETE:
            raise ValueError(
                f"islands.count must be at most {_MAX_COMPLETE:,} with topology 'complete', "
                f"got {islands.count:,}; use 'ring'"
            )
        if about.noisy and self.run.parts > 1:
            raise ValueError("objective.noisy needs one search that ends last; remove run.parts")
        if about.noisy and self.budget.target is not None:
            raise ValueError(
                "with objective.noisy one lucky value would reach budget.target; remove it"
            )
        if budget is not None and budget <= self.repeats:
            raise ValueError(
                f"budget.evaluations must be above objective.repeats, {self.repeats}, got {budget}"
            )
        return self

    @model_validator(mode="after")
    def _can_compare(self) -> "SearchConfig":
        about, algorithm = self.objective, self.algorithm
        if self.fits_residuals:
            self._check_residuals()
        elif not self.measured:
            if algorithm.is_least_squares or not algorithm.refine:
                key = f"name = {LEAST_SQUARES!r}" if algorithm.refine else "refine"
                raise ValueError(f"algorithm.{key} needs measurements; add a table [measured.NAME]")
            return self
        elif about.command is None:
            raise ValueError("[measured] needs objective.command, whose output it is compared with")
        if about.outputs > 1 or about.constrained or about.maximize not in (False, [False]):
            raise ValueError(
                "[measured] gives one misfit to minimise; remove objective.outputs, constrained "
                "and maximize"
            )
        for name, one in self.measured.items():
            if fault := one.fault():
                raise ValueError(f"measured.{name} {fault}")
            for key in about.model_dump(include=_SELECTORS, exclude_none=True):
                if len(self.measured) > 1 or one.selectors or one.output_y is not None:
                    raise ValueError(f"objective.{key} belongs into the table of its quantity")
        if algorithm.is_least_squares and (
            about.noisy or self.run.parts > 1 or algorithm.pruner != "none" or not algorithm.refine
        ):
            raise ValueError(
                f"algorithm.name = {LEAST_SQUARES!r} excludes objective.noisy, run.parts, a pruner "
                "and refine = false; remove one"
            )
        return self

    def _check_residuals(self) -> None:
        about = self.objective
        others = {
            "outputs": about.outputs > 1,
            "constrained": about.constrained,
            "maximize": about.maximize not in (False, [False]),
            "noisy": about.noisy,
            "kind": about.kind != "scalar",
        }
        for key in filter(others.get, others):
            raise ValueError(
                f"algorithm.name = {LEAST_SQUARES!r} minimizes one exact sum of squares within "
                f"bounds, which excludes objective.{key}; remove one"
            )

    @property
    def fits_residuals(self) -> bool:
        """Whether the objective is a function that returns residuals."""
        return self.algorithm.is_least_squares and bool(
            self.objective.function and not self.measured
        )

    @property
    def fits(self) -> bool:
        """Whether the search ends with a fit, and describes it."""
        return bool(self.measured) or self.fits_residuals

    @classmethod
    def prepare(cls, values: dict[str, Any]) -> None:
        """Refuse ``space.y.low=7`` without a variable y, which would fix a variable "y.low"."""
        about, measured = values.get("objective"), values.get("measured")
        for key in {"target", "measured"} & {*about} if isinstance(about, dict) else ():
            raise ValueError(
                f"objective.{key} is no key: a value to match is measured.NAME = 1.5, and a value "
                "at which to stop is budget.target"
            )
        for key, value in measured.items() if isinstance(measured, dict) else ():
            if key in ("value", "file") and not isinstance(value, dict):
                raise ValueError(
                    f"measured.{key} belongs into a table with a name: [measured.NAME]"
                )
        space = values.get("space")
        for name, value in space.items() if isinstance(space, dict) else ():
            _, dot, key = str(name).rpartition(".")
            if dot and key in VariableConfig.model_fields and isinstance(value, str | int | float):
                raise ValueError(f"space.{name} should be a table, got {value!r}")

    @property
    def folder(self) -> Path | None:
        """The run folder; absolute, because an objective may change the current one."""
        return None if self.run.dir is None else Path(self.run.dir).expanduser().absolute()

    @property
    def repeats(self) -> int:
        """How many evaluations of the budget repeat the best points of a noisy objective."""
        about, budget = self.objective, self.budget.evaluations
        default = _REPEATS if budget is None else min(max(2, budget // 5), _MAX_REPEATS)
        return (about.repeats or default) if about.noisy else 0

    @property
    def refines(self) -> bool:
        """Whether least squares follows the algorithm, or is the algorithm."""
        exact = not self.objective.noisy and self.run.parts == 1
        return bool(self.fits and self.algorithm.refine and exact and find_spec("scipy"))

    @property
    def refinements(self) -> int:
        """How many evaluations of the budget another algorithm leaves to the fit."""
        if not self.measured or self.algorithm.is_least_squares or self.run.parts > 1:
            return 0
        most = _REFINEMENTS * self._jacobian if self.refines else 1
        return min(most, ((self.budget.evaluations or 3 * most) - self.repeats) // 3)

    @property
    def default_evaluations(self) -> int:
        """The budget of least squares, if none is set."""
        return _LEAST_SQUARES * self._jacobian

    @property
    def _jacobian(self) -> int:
        """The evaluations of a point and its Jacobian."""
        return 1 + sum(one.size or 1 for one in self.space.values() if one.value is None)

    def measurements(self) -> "objectives.Measurements | None":
        """Return the measured quantities, if there are any; local."""
        about = self.objective
        shared = about.model_dump(include=_SELECTORS, exclude_none=True)
        tables = {name: one.model_copy(update=shared) for name, one in self.measured.items()}
        if not tables:
            return None
        is_paired = self.run.resume and self.folder is not None and has_values(self.folder)
        return objectives.Measurements(
            tables,
            about.output,
            about.comma,
            is_paired=is_paired,
            has_earlier_rules=bool(self.run.rules),
        )

    def digests(self) -> dict[str, str]:
        """Return checksums of the files that a resumed search must not change."""
        measurements = self.measurements()
        return self.objective.digests() | (measurements.digests() if measurements else {})

    @property
    def avoids_repeats(self) -> bool:
        """Whether no point is evaluated twice; looking up a test function does not pay."""
        return not self.objective.noisy and (self.algorithm.is_sampler or not self._is_built_in)

    @property
    def _is_built_in(self) -> bool:
        return self.objective.benchmark is not None or self.objective.tsplib is not None

    def resolved(
        self, folder: Path | None = None, *, samplers: bool = True, tolerance: bool = False
    ) -> "SearchConfig":
        """Return `with_algorithm` of the run that is resumed, in ``run.dir`` or else `folder`.

        Algorithm, population and default budget then suit ``run.parallel`` and ``asynchronous``.
        """
        folder, saved = self.folder or folder, None
        resumes = self.run.resume and self.algorithm.name == "auto"
        if resumes and folder is not None and exists(folder / "config.toml"):
            saved = load_saved(folder).algorithm
        stored = stored_search(folder) if self.run.resume and folder is not None else None
        config = (self._sized_as(stored) if stored else self)._with_scales(stored)
        if self.run.resume and folder is not None and has_earlier_rules(folder):
            run = config.run.model_copy(update={"rules": "0.16"})
            config = config.model_copy(update={"run": run})
        is_open = saved is None and "population" not in (config.algorithm.model_extra or {})
        config = config.with_algorithm(saved, samplers=samplers, tolerance=tolerance)
        config = config._without_generations()._for_parallel(stored, sizes_population=is_open)
        return config.resolved_from(self)

    @property
    def asked_names(self) -> str | list[str]:
        """The ``algorithm.name`` that the user gave, before `resolved` replaced it."""
        asked, chosen = vars(self).get(_ASKED, (None, None))
        return asked if chosen == self.algorithm.name else self.algorithm.name

    @property
    def is_untuned(self) -> bool:
        """Whether the user has left the algorithm and all its options to us, apart from a start."""
        about = self.algorithm
        if about.name != "auto":
            return bool(vars(self).get(_UNTUNED) == about)
        return {*(about.model_extra or {})} <= {"start"} and about.constraints == "rules"

    def resolved_from(self, given: "SearchConfig") -> "SearchConfig":
        """Return these settings with a note of what the user had asked for in the `given` ones."""
        if given is self:
            return self
        config = self.model_copy()
        vars(config)[_ASKED] = given.asked_names, self.algorithm.name
        vars(config)[_UNTUNED] = self.algorithm if given.is_untuned else None
        return config

    def _with_scales(self, stored: "SearchConfig | None") -> "SearchConfig":
        """Return these settings with the scale asinh where the bounds stand for infinity."""
        if not any(one.low is not None for one in self.space.values()):
            return self
        start = (self.algorithm.model_extra or {}).get("start")
        before = stored.space if stored else None
        scales = variables.chosen_scales(build_space(self.space), start, before).items()
        scaled = {name: self.space[name].model_copy(update={"asinh": one}) for name, one in scales}
        return self.model_copy(update={"space": self.space | scaled}) if scaled else self

    def _sized_as(self, stored: "SearchConfig") -> "SearchConfig":
        """Return these settings with `parallel` and `asynchronous` of the run that they resume."""
        kept = stored.run.model_dump(include={"parallel", "asynchronous"})
        for key, value in kept.items():
            if getattr(self.run, key) not in (None, False, value):
                _LOG.info("the resumed run keeps run.%s, which is %s", key, value or "not set")
        config = self.model_copy(update={"run": self.run.model_copy(update=kept)})
        config = config._without_generations()
        size = stored.algorithm.model_dump(include={"population"})
        if stored.run.parallel and stored.algorithm.name == config.algorithm.name:
            return config._with(size | config.algorithm.model_dump())
        return config

    def __check_name(self) -> None:
        """Refuse an unknown algorithm; call it late, since the objective's module may add one."""
        name, known = self.algorithm.name, {*ALGORITHMS, *SAMPLERS, LEAST_SQUARES}
        if unknown := {name} - known if isinstance(name, str) else {*name} - {*ALGORITHMS}:
            raise ConfigError(
                f"algorithm.name must be one of {listed_names(known)}, got {unknown.pop()!r}"
            )

    def _without_generations(self) -> "SearchConfig":
        """Return these settings with a sampler, if the search is asynchronous."""
        about = self.algorithm
        if not self.run.asynchronous or about.is_sampler or about.name == "auto":
            return self
        self.__check_name()
        settings = asynchronous_form(about.name)
        _LOG.info("algorithm %r, the asynchronous form of %r", settings["name"], about.name)
        return self._with(about.model_dump() | settings)

    def _for_parallel(
        self, stored: "SearchConfig | None", *, sizes_population: bool
    ) -> "SearchConfig":
        """Return these settings with the population and the default budget of ``run.parallel``."""
        parallel, budget, algorithm = self.run.parallel, self.budget, self.algorithm
        if not parallel or not (self.space or self._is_built_in) or algorithm.is_least_squares:
            return self
        sizes = Sizes(algorithm, self._space(), self.islands.count)
        default, size = PER_VARIABLE * sizes.space.dimension, None
        if sizes.has_population:
            size = (algorithm.model_extra or {}).get("population")
            size = usual = sizes.usual(budget.evaluations or default) if size is None else size
            if sizes_population:
                size = sizes.population(parallel, usual, budget.evaluations, budget.generations)
                # The schedule of `sa` chooses more than its usual chains, and stores them itself.
                if size != usual or algorithm.name != "sa":
                    algorithm = algorithm.model_copy(update={"population": size})
        if budget == BudgetConfig() and algorithm.name != "grid":
            # The rule may have changed since. A budget below any default was the user's.
            kept = (stored and stored.budget.evaluations) or 0
            budget = BudgetConfig(
                evaluations=kept if kept >= default else sizes.budget(parallel, size)
            )
        return self.model_copy(update={"algorithm": algorithm, "budget": budget})

    def with_algorithm(
        self,
        saved: AlgorithmConfig | None = None,
        *,
        samplers: bool = True,
        tolerance: bool = False,
    ) -> "SearchConfig":
        """Return these settings with a named algorithm if theirs is ``auto``; local.

        It follows from space and budget, or is that of a `saved` run that is resumed. Without
        `samplers` it is a population algorithm.
        With a `tolerance`, the values of a generation must be able to converge.
        """
        if self.algorithm.name != "auto" or not (self.space or self._is_built_in):
            return self
        if saved is not None:
            return self._with(saved.model_dump())
        search = self.traits(self._space(), tolerance=tolerance)
        search = replace(search, allows_samplers=samplers)
        settings, reason = default_algorithm(search)
        log = "algorithm %r, since %s; algorithm.name sets another one"
        _LOG.info(log, settings["name"], reason)
        own = self.algorithm.model_extra or {}
        return self._with(self.algorithm.model_dump() | settings | own).resolved_from(self)

    def traits(self, space: Space, *, tolerance: bool = False) -> Traits:
        """Return what the choice of an algorithm depends on."""
        evaluations = self.budget.evaluations or 0
        if evaluations and not self.run.asynchronous:
            evaluations -= self.refinements
        return Traits(
            space,
            self.objective,
            self.algorithm,
            self.islands,
            self.budget,
            self.run,
            evaluations=evaluations,
            refines=self.refines,
            has_tolerance=tolerance,
        )

    def _with(self, algorithm: dict[str, Any]) -> "SearchConfig":
        return validate(SearchConfig, self.model_dump() | {"algorithm": algorithm}, "the search")

    def objective_and_space(self) -> tuple[Objective | None, Space]:
        """Return the objective, None for a training, and the space; local."""
        return self.build_objective() if self.objective.train is None else (None, self._space())

    def build_method(
        self,
        objective: Objective | None,
        space: Space,
        *,
        exact_budget: bool,
        objects: Mapping[str, Any] | None = None,
    ) -> Sampler | list[Algorithm]:
        """Return the sampler, or an algorithm for each island; local."""
        if self.algorithm.is_sampler or objective is None:
            return self._sampler(space)
        limit = None if exact_budget else self.budget.evaluations
        islands = self._islands(objective, space, limit, objects)
        migration = self.migration()  # refuses a wrong topology
        if self.islands.count > 1:
            migration.between(self.islands.count)
        return islands

    def _sampler(self, space: Space) -> Sampler:
        about, name, options = self.objective, str(self.algorithm.name), self.algorithm.options()
        if self.algorithm.is_least_squares:
            name = self._checked_least_squares(space, options)
        options |= {"outputs": about.outputs, "constrained": about.constrained}
        return make_sampler(name, space, seed=self.run.seed, **options)

    def _checked_least_squares(self, space: Space, options: dict[str, Any]) -> str:
        """Return the sampler of the points from which least squares starts."""
        if not self.refines:
            raise ConfigError(f"{LEAST_SQUARES!r} needs SciPy: {install_hint('scipy')}")
        if self.fits_residuals and not isinstance(flag := options.pop(ABSOLUTE_SIGMA, False), bool):
            raise ConfigError(f"algorithm.{ABSOLUTE_SIGMA} must be true or false, got {flag!r}")
        if options:
            raise ConfigError(f"algorithm {LEAST_SQUARES!r} has no option {next(iter(options))!r}")
        if not np.isinf(space.levels).any():
            raise ConfigError(f"{LEAST_SQUARES!r} needs a real variable without step; use 'auto'")
        return "halton"

    def _islands(
        self,
        objective: Objective,
        space: Space,
        limit: int | None,
        objects: Mapping[str, Any] | None = None,
    ) -> list[Algorithm]:
        """Return the algorithms, whose first generations must not exceed `limit` evaluations."""
        options, name = self.algorithm.options() | dict(objects or {}), self.algorithm.name
        self.__check_name()
        if name in ("nsga2", ["nsga2"]) and objective.outputs > 1:
            options.setdefault("objectives", objective.outputs)
        if "start" in options:
            options["start"] = self._first_mean(space, options["start"])
        tour, count = getattr(objective, "function", None), self.islands.count
        if isinstance(tour, Tour) and name in ("mmas", ["mmas"]):
            options.setdefault("distances", tour.distances)
        if isinstance(size := options.get("population"), int):
            self._check_first_generation(size * count, limit)
        # One of each kind tells the size of all, before they are made.
        kinds = min(count, 1 if isinstance(name, str) else max(1, len(name)))
        some = make_islands(name, space, kinds, seed=self.run.seed, **options)
        nbytes = sum(one.nbytes for one in some) * count // kinds
        check_nbytes(nbytes, f"islands.count = {count}", "use fewer or smaller islands")
        first = sum(some[i % kinds].population_size for i in range(count))
        self._check_first_generation(first, limit)
        if kinds == count:
            return some
        return make_islands(name, space, count, seed=self.run.seed, **options)

    def _check_first_generation(self, size: int, limit: int | None) -> None:
        if limit is not None and size > limit:
            most = limit // self.islands.count
            remedy = (
                f"set algorithm.population to at most {most}" if most else "lower islands.count"
            )
            raise ConfigError(
                f"budget.evaluations must be at least {size}, the first generation of "
                f"{self.algorithm.name!r}, got {limit}; or {remedy}"
            )

    def _first_mean(self, space: Space, start: Any) -> Any:
        """Return the option `start` of CMA-ES as rows."""
        try:
            return variables.mean_rows(space, start, "algorithm.start")
        except ConfigError:
            stored = stored_search(self.folder) if self.run.resume and self.folder else None
            if stored and (stored.algorithm.model_extra or {}).get("start") == start:
                return start  # an earlier release has accepted it
            raise

    def identity(self) -> dict[str, Any]:
        """Return the settings that must not change when a run is resumed, by name."""
        include = {"objective", "space", "measured"}
        if not self.algorithm.is_sampler:  # any sampler can use the evaluations of another
            include.add("algorithm")
        sections = self.model_dump(mode="json", include=include, exclude=_NOT_COMPARED)
        return {
            f"{section}.{key}": value
            for section, values in sections.items()
            for key, value in values.items()
            if f"{section}.{key}" not in (*MAY_CHANGE, "algorithm.refine")
        }

    @classmethod
    def defaults(cls) -> dict[str, Any]:
        """Return the default of each setting in `identity`."""
        return cls().identity() | {"algorithm.name": "a sampler"}

    @property
    def keeps_evaluations(self) -> bool:
        """Whether to save evaluations; by default not those of benchmarks."""
        kept = self.run.evaluations
        return not self._is_built_in if kept == "auto" else kept

    def migration(self) -> Migration:
        """Return the migration between the islands."""
        i = self.islands
        return Migration(i.topology, i.interval, i.size, i.selection, i.replacement)

    def limits(self, evaluations: int | None = None) -> Budget:
        """Return the budget before `repeats` and `refinements`; `evaluations` is its default."""
        given = self.budget.model_dump()
        if given["evaluations"]:
            given["evaluations"] -= self.repeats + self.refinements
        if given["seconds"] and self.refines and self.refinements:
            given["seconds"] *= 0.8
        if not any(given.values()):
            least_squares = self.algorithm.is_least_squares
            given["evaluations"] = self.default_evaluations if least_squares else evaluations
        return Budget(**given)

    def columns(self, space: Space | None = None) -> Columns:
        """Return the columns of the table of evaluations."""
        about, reports = self.objective, self.algorithm.is_sampler
        return Columns(
            space or self._space(),
            about.outputs,
            about.constrained,
            reports,
            maximize=about.maximize,
            noisy=about.noisy or self.fits,
        )

    def _space(self) -> Space:
        if self.objective.benchmark is not None:
            return function(self.objective.benchmark).space(self.objective.dimension)
        if self.objective.tsplib is not None:
            return read_tsplib(self.objective.tsplib).space
        return build_space(self.space)

    def guess(self, space: Space) -> Rows | None:
        """Return the row of the starting guess, if there is one."""
        guess = self.algorithm.guess
        return None if guess is None else variables.guess_row(space, guess, "algorithm.start")

    def first_row(self, space: Space) -> Rows:
        """Return a point to try the objective with: the start, or the centre of the space."""
        start = (self.algorithm.model_extra or {}).get("start", {})
        if isinstance(start, dict):
            return variables.guess_row(space, start, "algorithm.start")
        return np.reshape(self._first_mean(space, start), (-1, space.dimension)).mean(axis=0)

    def build_objective(self) -> tuple[Objective, Space]:
        """Return the objective, unless it is a training, and the space; local."""
        about = self.objective
        if self._is_built_in and self.space:
            key = "tsplib" if about.benchmark is None else "benchmark"
            raise ConfigError(f"objective.{key} defines the space; remove [space]")
        if about.benchmark is not None:
            return Vectorised(function(about.benchmark)), self._space()
        if about.tsplib is not None:
            tour = read_tsplib(about.tsplib)
            return Vectorised(tour), tour.space
        if not self.space:
            raise ConfigError("there are no variables; add a table [space.NAME] for each")
        space = build_space(self.space)
        of_run: dict[str, Any] = {
            "has_earlier_rules": bool(self.run.rules),
            "parts": self.run.parts,
        }
        of_run["returns_residuals"] = self.fits_residuals
        return build_objective(about, space, self.folder, self.measurements(), **of_run), space


def load_search(path: Path, assignments: Iterable[str] = ()) -> SearchConfig:
    """Read settings, and apply ``section.key=value`` assignments; local. Raises ConfigError."""
    return load(SearchConfig, path, assignments).resolved(Path("runs") / path.stem)


def stored_search(folder: Path) -> SearchConfig | None:
    """Return `load_saved`, or None for a fault, which the search reports if it matters."""
    with suppress(ConfigError):
        return load_saved(folder)
    return None


def load_saved(folder: Path) -> SearchConfig:
    """Return the settings that a search has written to its run folder; raises ConfigError."""
    path = folder / "config.toml"
    nfs.refresh(path)
    if (content := read_if_exists(path)) is None:
        raise ConfigError(f"cannot read {path}: No such file or directory")
    try:
        # Earlier releases did not quote a name such as "höhe".
        text = re.sub(r"(?m)^(\w+)(?= = \{)", r'"\1"', content.decode("utf-8-sig"))
        return validate(SearchConfig, tomllib.loads(text), str(path))
    except ValueError as error:
        raise ConfigError(f"{folder} holds no search, so name another folder: {error}") from None
