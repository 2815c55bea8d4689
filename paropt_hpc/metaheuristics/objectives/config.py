"""The settings of an objective."""

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field, model_validator

from paropt_hpc.settings import Positive, PositiveFloat, Section

__all__ = ["MAY_CHANGE", "ObjectiveConfig", "idle_setting"]

# Settings that do not affect the values: a resumed run may change them.
MAY_CHANGE = (
    "objective.keep", "objective.retries", "objective.time_limit", "objective.isolate",
    "objective.ranks", "objective.cores", "objective.gpus", "objective.memory",
)  # fmt: skip


# The settings of each kind of objective.
_OF_OBJECTIVE = {
    "function": (
        "function", "kind", "rows", "outputs", "constrained", "retries", "time_limit", "isolate",
    ),
    "benchmark": ("benchmark", "dimension"),
    "command": (
        "command", "inputs", "output", "keep", "outputs", "constrained", "retries", "time_limit",
        "ranks", "cores", "gpus", "memory",
    ),
    "train": ("train", "figure", "ranks"),
}  # fmt: skip


def idle_setting(section: Section, known: Sequence[str]) -> str | None:
    """Return a setting that was changed but is not in `known`, so that it has no effect."""
    fields = type(section).model_fields
    return next(
        (
            name
            for name in fields
            if name not in known and getattr(section, name) != fields[name].default
        ),
        None,
    )


class ObjectiveConfig(Section):
    """What to minimise: one of function, benchmark, command and train."""

    function: str | None = None  # `module:callable`, which gets a dict of values
    benchmark: str | None = None  # a test function with its own space, such as `rastrigin`
    dimension: Positive = 30  # number of variables of a benchmark
    command: str | None = None  # a program: `"./simulate {rate} {size}"`
    train: str | None = None  # file of a training; the variables are its settings
    figure: Literal["test_error", "final_loss"] = "test_error"  # of a training: value to minimise
    # ranks per evaluation; for a command also the name of the integer variable that sets them
    ranks: Positive | str = 1
    cores: Positive = 1  # for a command: cores per rank
    gpus: Annotated[int, Field(ge=0)] = 0  # for a command: GPUs per evaluation
    memory: PositiveFloat | None = None  # for a command: gigabytes per evaluation
    inputs: dict[str, str] = Field(default={})  # for a command: name and content of input files
    output: str | None = None  # for a command: file with its result; default: standard output
    keep: Literal["failed", "all", "none"] = "failed"  # for a command: folders to keep
    # for a function: it takes one point, all points at once, or one point in compiled code
    kind: Literal["scalar", "vectorised", "compiled"] = "scalar"
    rows: bool = False  # for a function: pass a vector, not a dict; always so if `compiled`
    outputs: Positive = 1  # number of values that it returns, all to be minimised
    constrained: bool = False  # it also returns the total constraint violation, last
    retries: Annotated[int, Field(ge=0)] = 0  # how often to repeat a failed evaluation
    time_limit: PositiveFloat | None = None  # seconds that one evaluation may take
    isolate: bool = False  # for a function: run it in a child process, which may crash

    @model_validator(mode="after")
    def _is_one(self) -> "ObjectiveConfig":
        names = ("function", "benchmark", "command", "train")
        given = [name for name in names if getattr(self, name) is not None]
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
        return self
