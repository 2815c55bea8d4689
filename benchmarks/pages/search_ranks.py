"""Searches on real ranks, beside the simulated clock."""

from statistics import mean

from harness.layout import hardware, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the method, and the real and the simulated speedups."""
    result = read("search_ranks")

    def time(clock: str, **case: str) -> float:
        return mean(row[clock] for row in result["rows"] if case.items() <= row.items())

    def speedup(solver: str, durations: str) -> str:
        real, simulated = (
            time(clock, solver="default", durations=durations)
            / time(clock, solver=solver, durations=durations)
            for clock in ("real", "simulated")
        )
        return f"{real:.1f} for `{solver}` with {durations} durations ({simulated:.1f} simulated)"

    text = (
        f"As a check, {result['provenance']['ranks']} real ranks on {hardware(result)} minimize a "
        f"sphere to {result['target']:g}, with evaluations that sleep for "
        f"{1e3 * result['mean_s']:g} ms on average. Over {result['seeds']} seeds, the speedup is "
        f"{speedup('parallel', 'constant')}, and {speedup('asynchronous', 'log-normal')}."
    )
    return {"search ranks": wrapped(text)}
