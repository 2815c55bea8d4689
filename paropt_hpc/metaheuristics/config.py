"""The settings of a search, and the objects that they define."""

import logging
import re
import tomllib
from collections.abc import Iterable
from inspect import signature
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, model_validator

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.algorithm import ALGORITHMS, Algorithm
from paropt_hpc.metaheuristics.algorithms.constraints import AdaptivePenalty
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.default_algorithm import default_algorithm
from paropt_hpc.metaheuristics.islands.migration import Migration, make_islands
from paropt_hpc.metaheuristics.memory import check_memory
from paropt_hpc.metaheuristics.objectives.build import build_objective
from paropt_hpc.metaheuristics.objectives.config import MAY_CHANGE, ObjectiveConfig, idle_setting
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Vectorised
from paropt_hpc.metaheuristics.objectives.functions import function
from paropt_hpc.metaheuristics.objectives.tsplib import Tour, read_tsplib
from paropt_hpc.metaheuristics.record import Columns
from paropt_hpc.metaheuristics.samplers.sampler import SAMPLERS, Sampler, make_sampler
from paropt_hpc.metaheuristics.space import (
    Rows,
    Space,
)
from paropt_hpc.metaheuristics.variables import (
    MAX_VARIABLES,
    VariableConfig,
    build_space,
    guess_row,
    mean_rows,
)
from paropt_hpc.settings import Positive, PositiveFloat, Section, load, validate

__all__ = ["SearchConfig", "VariableConfig", "build_space", "load_saved", "load_search"]

_LOG = logging.getLogger(__name__)
_MAX_ISLANDS = 10_000
_MAX_COMPLETE = 1000  # islands that are all neighbours
_REPEATS, _MAX_REPEATS = 40, 200  # of a noisy objective: without a budget of evaluations, with one


class AlgorithmConfig(Section):
    """The algorithm. Its own options stand beside its name: ``population = 50``.

    All take a starting guess: ``start = { rate = 0.3 }``, or a list of numbers.
    """

    model_config = ConfigDict(extra="allow")

    # an algorithm, or several for the islands in turn; `auto` follows from space and budget
    name: str | list[str] = "auto"
    constraints: Literal["rules", "penalty"] = "rules"  # Deb's rules, or an adaptive penalty
    # for a sampler: stops bad evaluations early if they report values, as trainings do
    pruner: Literal["none", "median", "asha", "hyperband"] = "none"
    first: Positive = 1  # for a pruner: first step after which it may stop evaluations
    factor: Annotated[int, Field(ge=2)] = 3  # for `asha`, `hyperband`: one in `factor` continues

    @property
    def is_sampler(self) -> bool:
        """Whether the algorithm is a sampler, which has no generations."""
        return isinstance(self.name, str) and self.name in SAMPLERS

    @property
    def guess(self) -> Any:
        """The starting guess; None also if `start` is a list that CMA-ES takes as its option."""
        start = (self.model_extra or {}).get("start")
        names = [self.name] if isinstance(self.name, str) else self.name
        own = all("start" in _options_of(name) for name in names)
        return None if own and not isinstance(start, dict) else start

    def options(self) -> dict[str, Any]:
        """Return the keyword arguments of the algorithm."""
        options = dict(self.model_extra or {})
        for name in ("seed", "space", "names", "count", "outputs", "constrained"):
            if name in options:
                raise ConfigError(f"algorithm.{name} is not an option; the seed is run.seed")
        if self.guess is not None:
            del options["start"]
        if self.constraints == "penalty":
            options["constraints"] = AdaptivePenalty()
        return options


def _options_of(name: str) -> set[str]:
    kind = ALGORITHMS.get(name) or SAMPLERS.get(name)
    return set() if kind is None else set(signature(kind).parameters)


class IslandsConfig(Section):
    """How many populations, and how they exchange members."""

    count: Annotated[int, Field(ge=1, le=_MAX_ISLANDS)] = 1  # number of islands
    topology: str = "ring"  # which islands exchange members
    interval: Positive = 10  # generations between two migrations
    size: Positive = 2  # members that an island sends at a migration
    selection: Literal["best", "random", "tournament"] = "best"  # members to send
    replacement: Literal["worse", "worst", "random", "nearest"] = "worse"  # members to replace
    asynchronous: bool = False  # islands never wait for each other


class BudgetConfig(Section):
    """Limits of the search, which ends at the first one reached."""

    evaluations: Positive | None = None  # of all islands; the last generation is completed
    generations: Positive | None = None  # of each island
    target: float | None = None  # stop at this value or a better one
    seconds: PositiveFloat | None = None  # time since the start


class SearchRunConfig(Section):
    """The run folder, and how to distribute the work."""

    dir: str | None = None  # run folder; default: `runs/NAME` for `NAME.toml`
    seed: Annotated[int, Field(ge=0)] = 0  # the same seed gives the same result
    evaluator: Literal["rows", "manager"] = "rows"  # `manager` is for evaluations of unequal length
    max_failures: Positive = 1000  # failures in a row that end the run
    checkpoint_every: Positive | None = None  # generations; default: saving takes 1 % of the time
    evaluations: Literal["auto"] | bool = "auto"  # save each; `auto`: not if they take < 100 us
    overwrite: bool = False  # replace the results in a run folder that has some
    resume: bool = False  # continue from the newest checkpoint, if there is one
    earlier: str | list[str] = Field(default=[])  # run folders or CSV files with results to reuse
    plots: bool = True  # plot the search if matplotlib is installed
    parts: Positive = 1  # for a sampler: searches that share the folder, as in a job array
    part: Annotated[int, Field(ge=0)] = 0  # number of this search among them, from 0

    def only_for_populations(self) -> str | None:
        """Return a changed setting that has no effect on a sampler, if there is one."""
        idle = {"evaluator", "checkpoint_every", "evaluations"}
        return idle_setting(self, [name for name in type(self).model_fields if name not in idle])


class SearchConfig(Section):
    """All settings of a search."""

    objective: ObjectiveConfig = ObjectiveConfig()
    space: dict[str, VariableConfig] = Field(default={})
    algorithm: AlgorithmConfig = AlgorithmConfig()
    islands: IslandsConfig = IslandsConfig()
    budget: BudgetConfig = BudgetConfig()
    run: SearchRunConfig = SearchRunConfig()

    @model_validator(mode="after")
    def _is_possible(self) -> "SearchConfig":
        if self.islands.asynchronous and self.islands.count < 2:
            raise ValueError("islands.asynchronous needs islands.count of at least 2")
        if self.islands.asynchronous and (self.run.resume or self.run.checkpoint_every):
            raise ValueError(
                "islands.asynchronous has no checkpoints: run.resume and run.checkpoint_every need "
                "synchronous islands"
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
            raise ValueError(
                "algorithm.pruner, run.parts and objective.train need an algorithm without "
                f"generations: one of {', '.join(SAMPLERS)}, got {self.algorithm.name!r}"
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
        if budget is not None and budget <= self.repeats:
            raise ValueError(
                f"budget.evaluations must be above objective.repeats, {self.repeats}, got {budget}"
            )
        return self

    @classmethod
    def prepare(cls, values: dict[str, Any]) -> None:
        """Refuse ``space.y.low=7`` without a variable y, which would fix a variable "y.low"."""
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
    def avoids_repeats(self) -> bool:
        """Whether no point is evaluated twice; looking up a test function does not pay."""
        return not self.objective.noisy and (self.algorithm.is_sampler or not self._is_built_in)

    @property
    def _is_built_in(self) -> bool:
        return self.objective.benchmark is not None or self.objective.tsplib is not None

    def resolved(self, folder: Path | None = None, *, samplers: bool = True) -> "SearchConfig":
        """Return `with_algorithm` of the run that is resumed, in ``run.dir`` or else `folder`."""
        folder, saved = self.folder or folder, None
        resumes = self.run.resume and self.algorithm.name == "auto"
        if resumes and folder is not None and (folder / "config.toml").exists():
            saved = load_saved(folder).algorithm
        return self.with_algorithm(saved, samplers=samplers)

    def with_algorithm(
        self, saved: AlgorithmConfig | None = None, *, samplers: bool = True
    ) -> "SearchConfig":
        """Return these settings with a named algorithm if theirs is ``auto``; local.

        It follows from space and budget, or is that of a `saved` run that is resumed. Without
        `samplers` it is a population algorithm.
        """
        about = self.objective
        if self.algorithm.name != "auto" or not (self.space or self._is_built_in):
            return self
        if saved is not None:
            return self._with(saved.model_dump())
        space = self._space()
        own = self.algorithm.model_extra or {}
        options = {name for name in own if name != "start" or not isinstance(own[name], dict)}
        cheap = self._is_built_in or about.kind != "scalar"
        generations = (
            self.islands != IslandsConfig()
            or self.budget.generations
            or self.run.only_for_populations()
            or options
            or self.algorithm.constraints != "rules"
        )
        settings, reason = default_algorithm(
            {*space.kinds},
            space.dimension,
            evaluations=self.budget.evaluations,
            outputs=about.outputs,
            samplers=samplers and not (cheap or generations),
        )
        options.discard("start")
        if about.tsplib is not None and options <= _options_of("mmas"):
            settings, reason = {"name": "mmas"}, "the objective is a tour"
        if options - _options_of(settings["name"]) and options <= _options_of("de"):
            settings, reason = {"name": "de"}, f"it has the options {', '.join(sorted(options))}"
        if about.train or self.run.parts > 1 or self.algorithm.pruner != "none":
            settings, reason = {"name": "tpe"}, "trainings, pruners and run.parts need a sampler"
        log = "algorithm %r, since %s; algorithm.name sets another one"
        _LOG.info(log, settings["name"], reason)
        return self._with(self.algorithm.model_dump() | settings | own)

    def _with(self, algorithm: dict[str, Any]) -> "SearchConfig":
        return validate(SearchConfig, self.model_dump() | {"algorithm": algorithm}, "the search")

    def build_sampler(self) -> tuple[Objective | None, Sampler]:
        """Return the objective, None for a training, and the sampler; local."""
        objective, space = self.objective_and_space()
        return objective, self._sampler(space)

    def objective_and_space(self) -> tuple[Objective | None, Space]:
        """Return the objective, None for a training, and the space; local."""
        return self.build_objective() if self.objective.train is None else (None, self._space())

    def build_method(
        self, objective: Objective | None, space: Space, *, exact_budget: bool
    ) -> Sampler | list[Algorithm]:
        """Return the sampler, or an algorithm for each island; local."""
        if self.algorithm.is_sampler or objective is None:
            return self._sampler(space)
        migration = self.migration()  # refuses a wrong topology
        if self.islands.count > 1:
            migration.between(self.islands.count)
        return self._islands(objective, space, None if exact_budget else self.budget.evaluations)

    def _sampler(self, space: Space) -> Sampler:
        about, name, options = self.objective, str(self.algorithm.name), self.algorithm.options()
        options |= {"outputs": about.outputs, "constrained": about.constrained}
        return make_sampler(name, space, seed=self.run.seed, **options)

    def build(self) -> tuple[Objective, list[Algorithm]]:
        """Return the objective and an algorithm for each island; local."""
        objective, space = self.build_objective()
        return objective, self._islands(objective, space, self.budget.evaluations)

    def _islands(self, objective: Objective, space: Space, limit: int | None) -> list[Algorithm]:
        """Return the algorithms, whose first generations must not exceed `limit` evaluations."""
        options, name = self.algorithm.options(), self.algorithm.name
        known = {*ALGORITHMS, *SAMPLERS}
        if unknown := {name} - known if isinstance(name, str) else {*name} - {*ALGORITHMS}:
            raise ConfigError(
                f"algorithm.name must be one of {', '.join(sorted(known))}, got {unknown.pop()!r}"
            )
        if name in ("nsga2", ["nsga2"]) and objective.outputs > 1:
            options.setdefault("objectives", objective.outputs)
        if "start" in options:
            options["start"] = self._first_mean(space, options["start"])
        tour, count = getattr(objective, "function", None), self.islands.count
        if isinstance(tour, Tour) and name in ("mmas", ["mmas"]):
            options.setdefault("distances", tour.distances)
        # One of each kind tells the size of all, before they are made.
        kinds = min(count, 1 if isinstance(name, str) else max(1, len(name)))
        some = make_islands(name, space, kinds, seed=self.run.seed, **options)
        planned = [some[i % kinds] for i in range(count)]
        nbytes = sum(one.nbytes for one in some) * count // kinds
        check_memory(nbytes, f"islands.count = {count}", "use fewer or smaller islands")
        first = sum(one.population_size for one in planned)
        if limit is not None and first > limit:
            raise ConfigError(
                f"budget.evaluations must be at least {first}, the first generation of {name!r}, "
                f"got {limit}; or set algorithm.population to at most {limit // count}"
            )
        if kinds == count:
            return some
        return make_islands(name, space, count, seed=self.run.seed, **options)

    def _first_mean(self, space: Space, start: Any) -> Any:
        """Return the option `start` of CMA-ES as rows."""
        try:
            return mean_rows(space, start, "algorithm.start")
        except ConfigError:
            if self.run.resume and self.folder and any(self.folder.glob("checkpoints/step-*")):
                return start  # an earlier release has accepted it
            raise

    def identity(self) -> dict[str, Any]:
        """Return the settings that must not change when a run is resumed, by name."""
        include = {"objective", "space"}
        if not self.algorithm.is_sampler:  # any sampler can use the evaluations of another
            include.add("algorithm")
        sections = self.model_dump(mode="json", include=include)
        return {
            f"{section}.{key}": value
            for section, values in sections.items()
            for key, value in values.items()
            if f"{section}.{key}" not in MAY_CHANGE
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
        """Return the budget before the `repeats`; `evaluations` is its default."""
        given = self.budget.model_dump()
        if given["evaluations"]:
            given["evaluations"] -= self.repeats
        if not any(given.values()):
            given["evaluations"] = evaluations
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
            noisy=about.noisy,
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
        return None if guess is None else guess_row(space, guess, "algorithm.start")

    def first_row(self, space: Space) -> Rows:
        """Return a point to try the objective with: the start, or the centre of the space."""
        start = (self.algorithm.model_extra or {}).get("start", {})
        if isinstance(start, dict):
            return guess_row(space, start, "algorithm.start")
        return mean_rows(space, start, "algorithm.start").reshape(-1, space.dimension).mean(axis=0)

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
        return build_objective(about, space, self.folder), space


def load_search(path: Path, assignments: Iterable[str] = ()) -> SearchConfig:
    """Read the settings of a search, and apply ``section.key=value`` assignments; local.

    Raises
    ------
    ConfigError
        With the key, the expected and the actual value.
    """
    return load(SearchConfig, path, assignments).resolved(Path("runs") / path.stem)


def load_saved(folder: Path) -> SearchConfig:
    """Return the settings that a search has written to its run folder; raises ConfigError."""
    path = folder / "config.toml"
    try:
        # Earlier releases did not quote a name such as "höhe".
        text = re.sub(r"(?m)^(\w+)(?= = \{)", r'"\1"', path.read_text(encoding="utf-8-sig"))
        return validate(SearchConfig, tomllib.loads(text), str(path))
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{folder} holds no search, so name another folder: {error}") from None
