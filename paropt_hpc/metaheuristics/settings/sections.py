"""The tables ``[algorithm]``, ``[islands]``, ``[budget]`` and ``[run]`` of a search."""

from inspect import signature
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field

from paropt_hpc._util.integers import as_int, takes_ints
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.algorithms.algorithm import ALGORITHMS, parameters_of
from paropt_hpc.metaheuristics.algorithms.constraints import AdaptivePenalty
from paropt_hpc.metaheuristics.objectives.config import idle_setting
from paropt_hpc.metaheuristics.samplers.sampler import SAMPLERS
from paropt_hpc.settings import Positive, PositiveFloat, Section

_MAX_ISLANDS, _MAX_PARALLEL = 10_000, 1_000_000
LEAST_SQUARES = "least-squares"
#: its option for residuals that are in units of their standard deviations
ABSOLUTE_SIGMA = "absolute_sigma"


class AlgorithmConfig(Section):
    """The algorithm. Its own options stand beside its name: ``population = 50``.

    All take a starting guess: ``start = { rate = 0.3 }``, or a list of numbers.
    """

    model_config = ConfigDict(extra="allow")

    # `box-cmaes`, `fresh-ga`, `shared-sa`, `eigen-pso`, `nsga2`, `tpe-cmaes` or another algorithm,
    # or several for the islands in turn; `auto` follows from space and budget
    name: str | list[str] = "auto"
    constraints: Literal["rules", "penalty"] = "rules"  # Deb's rules, or an adaptive penalty
    # for a sampler: stops bad evaluations early if they report values, as trainings do
    pruner: Literal["none", "median", "asha", "hyperband"] = "none"
    first: Positive = 1  # for a pruner: first step after which it may stop evaluations
    factor: Annotated[int, Field(ge=2)] = 3  # for `asha`, `hyperband`: one in `factor` continues
    refine: bool = True  # with `[measured]`: least squares refines the best point at the end

    @classmethod
    def completed(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Return the values with an int for each option that is a count, such as 50.0 members."""
        whole = {key: as_int(value) for key, value in values.items()}
        changed = [key for key in values if whole[key] is not values[key]]
        return values | {key: whole[key] for key in changed if _is_count(key)}

    @property
    def is_least_squares(self) -> bool:
        """Whether least squares is the whole search; it has no generations, like a sampler."""
        return self.name == LEAST_SQUARES

    @property
    def is_sampler(self) -> bool:
        """Whether the algorithm is a sampler, which has no generations."""
        return isinstance(self.name, str) and self.name in (*SAMPLERS, LEAST_SQUARES)

    @property
    def guess(self) -> Any:
        """The starting guess; None also if `start` is a list that CMA-ES takes as its option."""
        start = (self.model_extra or {}).get("start")
        names = [self.name] if isinstance(self.name, str) else self.name
        own = all("start" in options_of(name) for name in names)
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


def _is_count(option: str) -> bool:
    """Return whether an option takes only whole numbers, in all algorithms that have it."""
    kinds: list[Any] = [*ALGORITHMS.values(), *SAMPLERS.values()]
    found = [one for kind in kinds if (one := signature(kind).parameters.get(option))]
    return bool(found) and all(map(takes_ints, found))


def options_of(name: str) -> set[str]:
    """Return the options of an algorithm or a sampler; none for an unknown name."""
    kind = ALGORITHMS.get(name) or SAMPLERS.get(name)
    return set() if kind is None else set(parameters_of(kind))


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
    # evaluations at a time: sizes the population, and the default budget; a resumed run keeps it
    parallel: Annotated[int, Field(ge=1, le=_MAX_PARALLEL)] | None = None
    asynchronous: bool = False  # no rank waits for a slow evaluation; the result depends on timing
    evaluator: Literal["rows", "manager"] = "rows"  # `manager` is for evaluations of unequal length
    max_failures: Positive = 1000  # consecutive failures that end the run
    checkpoint_every: Positive | None = None  # generations; default: saving takes 1% of the time
    evaluations: Literal["auto"] | bool = "auto"  # save each; `auto`: not if they take < 100 us
    overwrite: bool = False  # replace the results in a run folder that has some
    resume: bool = False  # continue from the newest checkpoint, if there is one
    earlier: str | list[str] = Field(default=[])  # run folders or CSV files with results to reuse
    verify: bool = True  # check the result, stored values and the ranks by further evaluations
    encoding: str | None = None  # of the files of `earlier` that are not Unicode, such as `cp1252`
    decimal: Literal[".", ","] | None = None  # of the files of `earlier`; by default from the cells
    # set when a run of that or an earlier release is resumed, which keeps its encodings and columns
    rules: Literal["0.16"] | None = None
    plots: bool = True  # plot the search if matplotlib is installed
    parts: Positive = 1  # for a sampler: searches that share the folder, as in a job array
    part: Annotated[int, Field(ge=0)] = 0  # number of this search among them, from 0

    def only_for_populations(self) -> str | None:
        """Return a changed setting that has no effect on a sampler, if there is one."""
        idle = {"evaluator", "checkpoint_every", "evaluations"}
        return idle_setting(self, [name for name in type(self).model_fields if name not in idle])
