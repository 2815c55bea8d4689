"""The default algorithm of a search, which follows from its variables and its budget.

``bench_few_evaluations.py``, ``bench_bbob.py`` and ``bench_annealing.py`` in ``benchmarks/search``
compare the candidates.
"""

from collections.abc import Mapping, Sequence, Set
from importlib.util import find_spec
from typing import Any

from paropt_hpc.errors import install_hint
from paropt_hpc.metaheuristics.algorithms._box_cmaes import MAX_FULL
from paropt_hpc.metaheuristics.algorithms._choices import CHOICES
from paropt_hpc.metaheuristics.algorithms._own_operators import is_own

__all__ = ["default_algorithm"]

_FEW = 500  # evaluations, for which a model of the objective pays
_EXPLORE = 0.4  # share of the evaluations before the refinement
_MAX_CHOICES = 2  # for each number; with more, the genetic algorithm is better


def successor(name: str, kinds: Sequence[str], *, noisy: bool) -> dict[str, Any] | None:
    """Return the settings that replace a default in a new search with ``run.parallel``, if any."""
    if name in ("ipop-cmaes", "sep-cmaes"):
        return {"name": "box-cmaes"}
    if name == "steady-cmaes":
        return {"name": "steady-box-cmaes", **({"noisy": True} if noisy else {})}
    if name != "ga" or noisy or "permutation" in kinds:
        return None
    choices = sum(map(kinds.count, CHOICES))
    if "real" in kinds and choices <= _MAX_CHOICES * (len(kinds) - choices):
        return {"name": "box-cmaes", "learn_choices": True}
    return {"name": "fresh-ga"}


def exploration(evaluations: int) -> int:
    """Return how many evaluations of a budget ``tpe-cmaes`` spends before its refinement."""
    return max(10, round(_EXPLORE * min(evaluations, _FEW)))


def for_own_operators(
    options: Mapping[str, Any], outputs: int
) -> tuple[dict[str, Any], str] | None:
    """Return the algorithm that takes a user's operators, and the reason; None without any."""
    if "move" in options:
        return {"name": "shared-sa"}, "there is a move"
    if outputs == 1 and any(is_own(options.get(name)) for name in ("crossover", "mutation")):
        return {"name": "ga"}, "there is a crossover or a mutation"
    return None


def default_algorithm(
    kinds: Set[str],
    dimension: int,
    *,
    evaluations: int | None,
    outputs: int,
    samplers: bool,
    chain: bool = False,
) -> tuple[dict[str, Any], str]:
    """Return the settings of the algorithm, and the reason in a few words.

    Parameters
    ----------
    kinds : set of str
        Kinds of the variables, such as ``real``.
    dimension : int
        Number of variables.
    evaluations : int or None
        Budget; None if it is unknown.
    outputs : int
        Number of objectives.
    samplers : bool
        Whether an algorithm without generations may be chosen.
    chain : bool
        Whether one chain of annealing may take the place of ``ga`` for a permutation.
    """
    real = kinds <= {"real", "integer"}
    few, missing = f"there are only {evaluations} evaluations", ""
    budget = evaluations if samplers and evaluations and evaluations <= _FEW else 0
    # By default `ga`, `shared-sa` and `nsga2` have 100 members.
    size = {"population": max(4, evaluations // 4)} if evaluations and evaluations < 400 else {}
    if outputs > 1 or "permutation" in kinds:
        if budget:
            members = min(32, max(4, budget // 4))
            what = f"{outputs} objectives" if outputs > 1 else "a permutation"
            return {"name": "steady-ga", "population": members}, f"{few}, and {what}"
        if outputs > 1:
            return {"name": "nsga2", **size}, f"there are {outputs} objectives"
        return {"name": "shared-sa" if chain else "ga", **size}, "there is a permutation"
    if budget:
        if find_spec("optuna") and find_spec("cmaes"):
            if not real:
                return {"name": "catcma"}, f"{few}, and categories"
            return {"name": "tpe-cmaes", "explore": exploration(budget)}, few
        missing = f" ({few}: better algorithms for that need {install_hint('optuna', 'cmaes')})"
    if not real:
        return {"name": "ga", **size}, f"there are categories{missing}"
    if dimension > MAX_FULL:
        return {"name": "sep-cmaes"}, f"there are {dimension} variables{missing}"
    return {"name": "ipop-cmaes"}, f"all variables are numbers{missing}"
