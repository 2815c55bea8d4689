"""The settings of a search, and the objects that they define."""

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, model_validator

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.algorithm import ALGORITHMS, Algorithm
from paropt_hpc.metaheuristics.algorithms.constraints import AdaptivePenalty
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.default_algorithm import default_algorithm
from paropt_hpc.metaheuristics.islands.migration import Migration, make_islands
from paropt_hpc.metaheuristics.objectives.build import build_objective
from paropt_hpc.metaheuristics.objectives.config import MAY_CHANGE, ObjectiveConfig, idle_setting
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Vectorised
from paropt_hpc.metaheuristics.objectives.functions import function
from paropt_hpc.metaheuristics.record import Columns
from paropt_hpc.metaheuristics.samplers.sampler import SAMPLERS, Sampler, make_sampler
from paropt_hpc.metaheuristics.space import (
    Binary,
    Categorical,
    Integer,
    Permutation,
    Real,
    Rows,
    Space,
    Variable,
)
from paropt_hpc.settings import Positive, PositiveFloat, Section, load, validate

__all__ = ["SearchConfig", "build_space", "load_search"]

_LOG = logging.getLogger(__name__)
_OF_VARIABLE = {
    "real": ("kind", "low", "high", "log", "size"),
    "integer": ("kind", "low", "high", "log", "size"),
    "categorical": ("kind", "choices"),
    "binary": ("kind", "size"),
    "permutation": ("kind", "size"),
}


class VariableConfig(Section):
    """A variable of the search."""

    kind: Literal["real", "integer", "categorical", "binary", "permutation"] = "real"  # type
    low: float | None = None  # smallest value of a real or an integer
    high: float | None = None  # largest value of a real or an integer
    log: bool = False  # search on a logarithmic scale
    size: Positive | None = None  # length of a vector or a permutation
    choices: list[Any] | None = None  # values of a categorical

    @classmethod
    def prepare(cls, values: dict[str, Any]) -> None:
        """Point to `choices`, which is often called `values`."""
        if "values" in values:
            raise ValueError("a variable has no values; did you mean choices?")

    def build(self, name: str) -> Variable:
        """Return the variable."""
        try:
            return self._build()
        except ConfigError as error:
            raise ConfigError(f"space.{name}: {error}") from None

    def _build(self) -> Variable:
        if idle := idle_setting(self, _OF_VARIABLE[self.kind]):
            raise ConfigError(f"{idle} does nothing with kind = {self.kind!r}")
        if self.kind in ("real", "integer"):
            if self.low is None or self.high is None:
                raise ConfigError("low and high must be set")
            if self.kind == "real":
                return Real(self.low, self.high, self.log, self.size)
            if not (self.low.is_integer() and self.high.is_integer()):
                raise ConfigError(f"bounds must be whole numbers, got {self.low} and {self.high}")
            return Integer(int(self.low), int(self.high), self.log, self.size)
        if self.kind == "categorical":
            return Categorical(self.choices or [])
        if self.kind == "binary":
            return Binary(self.size)
        return Permutation(self.size or 0)


class AlgorithmConfig(Section):
    """The algorithm. Its own options stand beside its name: ``population = 50``."""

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

    def options(self) -> dict[str, Any]:
        """Return the keyword arguments of the algorithm."""
        options = dict(self.model_extra or {})
        for name in ("seed", "space", "names", "count", "outputs", "constrained"):
            if name in options:
                raise ConfigError(f"algorithm.{name} is not an option; the seed is run.seed")
        if self.constraints == "penalty":
            options["constraints"] = AdaptivePenalty()
        return options


class IslandsConfig(Section):
    """How many populations, and how they exchange members."""

    count: Positive = 1  # number of islands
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
    target: float | None = None  # stop at this value or a smaller one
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

    def with_algorithm(self, saved: AlgorithmConfig | None = None) -> "SearchConfig":
        """Return these settings with a named algorithm if theirs is ``auto``; local.

        It follows from space and budget, or is that of a `saved` run that is resumed.
        """
        about = self.objective
        if self.algorithm.name != "auto" or not (self.space or about.benchmark):
            return self
        if saved is not None:
            return self._with(saved.model_dump())
        space = self._space()
        cheap = about.benchmark or about.kind != "scalar"
        generations = (
            self.islands != IslandsConfig()
            or self.budget.generations
            or self.run.only_for_populations()
            or self.algorithm.model_extra
            or self.algorithm.constraints != "rules"
        )
        settings, reason = default_algorithm(
            {*space.kinds},
            space.dimension,
            evaluations=self.budget.evaluations,
            outputs=about.outputs,
            samplers=not (cheap or generations),
        )
        if about.train or self.run.parts > 1 or self.algorithm.pruner != "none":
            settings, reason = {"name": "tpe"}, "trainings, pruners and run.parts need a sampler"
        log = "algorithm %r, since %s; algorithm.name sets another one"
        _LOG.info(log, settings["name"], reason)
        own = self.algorithm.model_extra or {}
        return self._with(self.algorithm.model_dump() | settings | own)

    def _with(self, algorithm: dict[str, Any]) -> "SearchConfig":
        return validate(SearchConfig, self.model_dump() | {"algorithm": algorithm}, "the search")

    def build_sampler(self) -> tuple[Objective | None, Sampler]:
        """Return the objective, None for a training, and the sampler; local."""
        about, name, options = self.objective, str(self.algorithm.name), self.algorithm.options()
        objective, space = None, None
        if about.train is None:
            objective, space = self.build_objective()
        else:
            space = build_space(self.space)
        options |= {"outputs": about.outputs, "constrained": about.constrained}
        return objective, make_sampler(name, space, seed=self.run.seed, **options)

    def build(self) -> tuple[Objective, list[Algorithm]]:
        """Return the objective and an algorithm for each island; local."""
        objective, space = self.build_objective()
        options, name = self.algorithm.options(), self.algorithm.name
        known = {*ALGORITHMS, *SAMPLERS}
        if unknown := {name} - known if isinstance(name, str) else {*name} - {*ALGORITHMS}:
            raise ConfigError(
                f"algorithm.name must be one of {', '.join(sorted(known))}, got {unknown.pop()!r}"
            )
        if name in ("nsga2", ["nsga2"]) and objective.outputs > 1:
            options.setdefault("objectives", objective.outputs)
        islands = make_islands(name, space, self.islands.count, seed=self.run.seed, **options)
        first, limit = sum(one.population_size for one in islands), self.budget.evaluations
        if limit is not None and first > limit:
            raise ConfigError(
                f"budget.evaluations must be at least {first}, the first generation of {name!r}, "
                f"got {limit}; or set algorithm.population to at most {limit // len(islands)}"
            )
        return objective, islands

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

    @property
    def keeps_evaluations(self) -> bool:
        """Whether to save evaluations; by default not those of benchmarks."""
        kept = self.run.evaluations
        return self.objective.benchmark is None if kept == "auto" else kept

    def migration(self) -> Migration:
        """Return the migration between the islands."""
        i = self.islands
        return Migration(i.topology, i.interval, i.size, i.selection, i.replacement)

    def limits(self, evaluations: int | None = None) -> Budget:
        """Return the budget; `evaluations` is the limit if the settings have none."""
        given = self.budget.model_dump()
        if not any(given.values()):
            given["evaluations"] = evaluations
        return Budget(**given)

    def columns(self, space: Space | None = None) -> Columns:
        """Return the columns of the table of evaluations."""
        about, reports = self.objective, self.algorithm.is_sampler
        return Columns(space or self._space(), about.outputs, about.constrained, reports)

    def _space(self) -> Space:
        if self.objective.benchmark is not None:
            return function(self.objective.benchmark).space(self.objective.dimension)
        return build_space(self.space)

    def first_row(self, space: Space) -> Rows:
        """Return a point to try the objective with: the centre of the space."""
        return (space.lower + space.upper) / 2

    def build_objective(self) -> tuple[Objective, Space]:
        """Return the objective, unless it is a training, and the space; local."""
        about = self.objective
        if about.benchmark is not None:
            named = function(about.benchmark)
            if self.space:
                raise ConfigError("objective.benchmark defines the space; remove [space]")
            return Vectorised(named), named.space(about.dimension)
        if not self.space:
            raise ConfigError("there are no variables; add a table [space.NAME] for each")
        space = build_space(self.space)
        folder = None if self.run.dir is None else Path(self.run.dir)
        return build_objective(about, space, folder), space


def load_search(path: Path, assignments: Iterable[str] = ()) -> SearchConfig:
    """Read the settings of a search, and apply ``section.key=value`` assignments; local.

    Raises
    ------
    ConfigError
        With the key, the expected and the actual value.
    """
    config = load(SearchConfig, path, assignments)
    before = Path(config.run.dir or Path("runs") / path.stem) / "config.toml"
    if config.run.resume and config.algorithm.name == "auto" and before.exists():
        return config.with_algorithm(load(SearchConfig, before).algorithm)
    return config.with_algorithm()


def build_space(variables: dict[str, VariableConfig]) -> Space:
    """Return the space of named variables."""
    return Space({name: variable.build(name) for name, variable in variables.items()})
