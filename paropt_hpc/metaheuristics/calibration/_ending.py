"""Why least squares has ended, and what to do if that leaves no result."""

from typing import NamedTuple

from paropt_hpc.metaheuristics.calibration._descent import Minimum


class Ending(NamedTuple):
    """The entries ``reason`` and ``fault`` of a summary."""

    reason: str
    fault: str | None = None


def ending_of(minimum: Minimum | None, confirmed: bool, limit: str, remedy: str) -> Ending:
    """Return the ending at a minimum; `limit` names the budget, and `remedy` how to get more."""
    if minimum is not None and minimum.converged:
        if confirmed:
            return Ending("convergence")
        return Ending(
            limit, f"the budget has ended before other starts confirmed the fit; {remedy}"
        )
    if minimum is not None and minimum.is_blocked:
        return Ending(
            "failures" if minimum.has_ended else limit,
            "least squares has not converged: the program fails on the way to a better fit; "
            "remove the cause of these failures, or set bounds that exclude them",
        )
    if minimum is not None and minimum.has_ended:
        return Ending(
            "no progress",
            "least squares has not converged: the misfit slopes at the best point, but no step "
            "lowers it; look for a jump in the output, or tighten the tolerance of the solver",
        )
    return Ending(limit, f"least squares has not converged within the budget; {remedy}")
