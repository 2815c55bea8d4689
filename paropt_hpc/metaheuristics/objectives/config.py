"""The settings of an objective."""

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field, model_validator

from paropt_hpc.metaheuristics.objectives.program_config import ProgramConfig
from paropt_hpc.settings import Positive, Section

# Settings that do not affect the values: a resumed run may change them.
MAY_CHANGE = (
    "objective.keep", "objective.retries", "objective.time_limit", "objective.isolate",
    "objective.ranks", "objective.cores", "objective.gpus", "objective.memory", "objective.repeats",
    "objective.launcher", "objective.extras",
)  # fmt: skip


_OF_VALUES = ("outputs", "constrained", "maximize", "noisy", "repeats", "retries")
# The settings of each kind of objective.
_OF_OBJECTIVE = {
    "function": ("function", "kind", "rows", "time_limit", "isolate", *_OF_VALUES),
    "benchmark": ("benchmark", "dimension"),
    "tsplib": ("tsplib",),
    "command": (*ProgramConfig.model_fields, *_OF_VALUES),
    "train": ("train", "figure", "ranks"),
}


def idle_setting(section: Section, known: Sequence[str]) -> str | None:
    """Return a setting that was changed but is not in `known`, so that it has no effect."""
    fields = type(section).model_fields
    changed = (name for name, one in fields.items() if getattr(section, name) != one.default)
    return next((name for name in changed if name not in known), None)


class ObjectiveConfig(ProgramConfig):
    """What to minimize: one of command, function, benchmark, tsplib and train."""

    function: str | None = None  # `module:callable`, which gets a dict of values
    benchmark: str | None = None  # a test function with its own space, such as `rastrigin`
    dimension: Positive = 30  # number of variables of a benchmark
    tsplib: str | None = None  # a TSPLIB file: find its shortest tour
    train: str | None = None  # file of a training; the variables are its settings
    figure: Literal["test_error", "final_loss"] = "test_error"  # of a training: value to minimize
    # for a function: it takes one point, all points at once, or one point in compiled code
    kind: Literal["scalar", "vectorised", "compiled"] = "scalar"
    rows: bool = False  # for a function: pass a vector, not a dict; always so if `compiled`
    outputs: Positive = 1  # number of values that it returns
    maximize: bool | list[bool] = False  # larger values are better; a list has one for each output
    noisy: bool = False  # the same point may give different values
    # if noisy: evaluations that repeat the best points; default: a fifth of the budget, at most 200
    repeats: Annotated[int, Field(ge=2)] | None = None
    constrained: bool = False  # it also returns the total constraint violation, last
    retries: Annotated[int, Field(ge=0)] = 0  # how often to repeat a failed evaluation
    isolate: bool = False  # for a function: run it in a child process, which may crash

    @model_validator(mode="after")
    def _is_one(self) -> "ObjectiveConfig":
        given = [name for name in _OF_OBJECTIVE if getattr(self, name) is not None]
        if len(given) > 1:
            raise ValueError(f"objective.{given[0]} and objective.{given[1]} exclude each other")
        if self.kind != "scalar" and (self.time_limit or self.retries or self.isolate):
            raise ValueError(
                "objective.time_limit, retries and isolate need objective.kind = 'scalar'"
            )
        if self.kind == "compiled" and (self.outputs > 1 or self.constrained):
            raise ValueError("objective.kind = 'compiled' needs one output and no constraints")
        if self.train is not None and isinstance(self.ranks, str):
            raise ValueError(f"objective.ranks of a training must be a number, got {self.ranks!r}")
        if given and (idle := idle_setting(self, _OF_OBJECTIVE[given[0]])):
            raise ValueError(f"objective.{idle} does nothing with objective.{given[0]}; remove it")
        if self.repeats is not None and not self.noisy:
            raise ValueError("objective.repeats needs objective.noisy = true")
        if isinstance(self.maximize, list) and len(self.maximize) != self.outputs:
            raise ValueError(
                f"objective.maximize must have one entry for each of {self.outputs} "
                f"objective.outputs, got {len(self.maximize)}"
            )
        return self
