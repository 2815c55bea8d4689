"""The warnings that an equality constraint may have held a search of `minimize` in place.

The first feasible points outrank all others, and a step from them is hardly ever feasible.
Polishing makes up for that, but only among the real variables of one objective without noise.
"""

import logging

import numpy as np

from paropt_hpc.metaheuristics._traits import Traits

_log = logging.getLogger("paropt_hpc.metaheuristics.scipy_api.call")
_UNPOLISHED = (
    "a search hardly moves along an equality of real variables, and polishing needs one objective "
    "without noise, so the result may be poor; eliminate a variable instead, or normalize x in f"
)
_STUCK = (
    "with an equality, the discrete variables may be stuck at their first feasible values, so the "
    "result may be poor; %s"
)


def warn_of_equality(search: Traits, reason: str) -> None:
    """Warn if a search with an equality, which has ended for this reason, may be stuck."""
    if np.isinf(search.space.levels).any() and (search.has_front or search.objective.noisy):
        _log.warning(_UNPOLISHED)
    is_solved = reason in ("target", "exhausted")
    if search.is_discrete and not is_solved and (remedy := _remedy(search)):
        _log.warning(_STUCK, remedy)


def _remedy(search: Traits) -> str | None:
    """Return what lets discrete variables leave the equality; None if the search does so."""
    if search.has_front:
        return "let f compute one variable from the others instead"
    method = "ga" if search.has_permutation else "box-cmaes"
    method = "shared-sa" if search.is_one_permutation else method
    if (search.algorithm.name, search.algorithm.constraints) == (method, "penalty"):
        return None
    return (
        "remove asynchronous, and "
        * search.run.asynchronous
        + f"set method={method!r} and options={{'constraints': 'penalty'}}, with which f also "
        "gets infeasible points"
    )
