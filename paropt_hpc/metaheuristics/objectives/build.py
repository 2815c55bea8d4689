"""Construction of an objective from its settings."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.compiled import Compiled
from paropt_hpc.metaheuristics.objectives.config import ObjectiveConfig
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Scalar, Vectorised
from paropt_hpc.metaheuristics.objectives.isolated import Isolated
from paropt_hpc.metaheuristics.objectives.placement import Placement, Shares, find_placement
from paropt_hpc.metaheuristics.objectives.program import Program
from paropt_hpc.metaheuristics.space import (
    Integer,
    Space,
)
from paropt_hpc.runs.user_code import import_callable

__all__ = ["build_objective"]


def build_objective(about: ObjectiveConfig, space: Space, folder: Path | None) -> Objective:
    """Return the objective of a function or a command; `folder` is the run folder."""
    if about.command is not None:
        return _programs(about, folder, about.command, space)
    if about.function is None:
        raise ConfigError(
            "there is nothing to minimise; set one of objective.function, benchmark and command"
        )
    if about.kind == "compiled":
        return Vectorised(_compiled(about.function))
    called = import_callable("objective.function", about.function)
    if about.kind == "vectorised":
        batch = called if about.rows else lambda x: called(space.decode_batch(x))
        shape = {"outputs": about.outputs, "constrained": about.constrained}
        return Vectorised(batch, **shape)  # type: ignore[arg-type]
    if about.isolate:
        child = Isolated(_OnValues(called, None if about.rows else space), about.time_limit)
        return _scalar(about, child, space, rows=True)
    return _scalar(about, called, space, rows=about.rows)


def _programs(about: ObjectiveConfig, folder: Path | None, command: str, space: Space) -> Scalar:
    """Return an objective that runs programs, as many at the same time as resources allow."""
    placement = find_placement()
    ranks, most = _ranks(about.ranks, space)
    shares = Shares(ranks, about.cores, about.gpus, about.memory)
    if placement is None:
        if shares != Shares():
            raise ConfigError(
                "objective.ranks, cores, gpus and memory need a search in one process: "
                "start paropt without mpiexec or srun"
            )
        return _scalar(
            about, _program(about, folder, command, space, None, shares), space, rows=True
        )
    if placement.capacity(largest := shares._replace(ranks=most)) < 1:
        raise ConfigError(f"one evaluation needs more than there is here: {largest}")
    threads = placement.capacity(shares)
    program = _program(about, folder, command, space, placement, shares)
    return _scalar(about, program, space, rows=True, threads=threads)


def _program(
    about: ObjectiveConfig,
    folder: Path | None,
    command: str,
    space: Space,
    placement: Placement | None,
    shares: Shares,
) -> Program:
    program = Program(
        command,
        inputs=about.inputs,
        output=about.output,
        outputs=about.outputs + about.constrained,
        time_limit=about.time_limit,
        folder=None if folder is None else folder / "evaluations",
        keep=about.keep,
        decode=space.decode,
        placement=placement,
        shares=shares,
        ranks=about.ranks if isinstance(about.ranks, str) else None,
    )
    program.check(space.lower)
    return program


def _scalar(
    about: ObjectiveConfig,
    called: Callable[[Any], Any],
    space: Space,
    *,
    rows: bool,
    threads: int = 1,
) -> Scalar:
    own_limit = isinstance(called, Program | Isolated)
    return Scalar(
        called if rows else lambda row: called(space.decode(row)),
        outputs=about.outputs,
        constrained=about.constrained,
        retries=about.retries,
        time_limit=None if own_limit else about.time_limit,
        repeatable=False if own_limit else None,
        threads=threads,
    )


def _ranks(ranks: int | str, space: Space) -> tuple[int, int]:
    """Return the smallest and the largest number of ranks of a program."""
    if isinstance(ranks, int):
        return ranks, ranks
    variable = space.variables.get(ranks)
    if isinstance(variable, Integer) and variable.low >= 1:
        return variable.low, variable.high
    raise ConfigError(f"objective.ranks = {ranks!r} must be an integer variable of at least 1")


def _compiled(name: str) -> Compiled:
    """Return a function of a shared library, or one that numba compiles."""
    if Path(name.rpartition(":")[0]).suffix in (".so", ".dylib"):
        return Compiled.load(name)
    return Compiled(import_callable("objective.function", name))


class _OnValues:
    """Calls a function of values with rows; a class, because a lambda cannot be pickled."""

    def __init__(self, called: Callable[[Any], Any], space: Space | None) -> None:
        self.called, self.space = called, space

    def __call__(self, row: Any) -> Any:
        return self.called(row if self.space is None else self.space.decode(np.asarray(row)))
