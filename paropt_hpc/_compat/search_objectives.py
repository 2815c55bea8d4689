"""Objectives as release 2dad7c3 made them."""

from collections.abc import Callable
from typing import Any

from paropt_hpc.metaheuristics import Compiled
from paropt_hpc.runs.user_code import import_callable


def compiled(
    init: Callable[..., None],
    self: Compiled,
    function: Callable[..., Any],
    *,
    threads: int | None = None,
    repeatable: bool = True,
) -> None:
    """Make a compiled function; OpenMP sets its threads, on which no value depends."""
    init(self, function)
    self.repeatable = repeatable


def load_function(name: str) -> Callable[..., Any]:
    """Import ``module:callable``."""
    return import_callable("objective.function", name)


outputs, constrained = property(lambda _: 1), property(lambda _: False)
