"""What the searches of earlier releases have stored: states of algorithms, tables and commands."""

import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm
from paropt_hpc.metaheuristics.algorithms.differential_evolution import DifferentialEvolution
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.objectives.programs.command import _RAW_WORD


def upgraded(algorithm: Algorithm, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state with today's names."""
    names = {attribute: name for name, attribute in algorithm._names().items()}
    new = {names.get(key, key): value for key, value in state.items()} | {"seed": algorithm.seed}
    if isinstance(algorithm, DifferentialEvolution):
        if "_weight" in state:
            new["control"] = np.stack([state["_weight"], state["_crossover"]])
        else:  # F and CR of `de` were constant, at the values from which they adapt today
            new["control"] = algorithm._first_control()
    return new


def with_skipped_points(records: list[Record]) -> list[Record]:
    """Return the records of a search that skips infeasible points, as today's table has them."""
    return [
        replace(one, values=[], status=Status.INFEASIBLE) if any(one.values[-1:]) else one
        for one in records
    ]


def with_quoted_redirections(command: str) -> str:
    """Return a command whose program still gets a word such as ``2>&1`` as an argument."""
    return _RAW_WORD.sub(
        lambda word: shlex.join(shlex.split(word[0])) if word[0].startswith("2>") else word[0],
        command,
    )
