"""Shared annealing on permutations."""

from statistics import median

from harness.layout import hardware, table, wrapped
from harness.results import Result, read


def quality(result: Result) -> str:
    """Return a table of the median and the worst seed."""
    rows = []
    for run in result["rows"]:
        if "maxiter" in run:
            budget = f"{run['maxiter']} rounds on {run['options']['population']} ranks"
        else:
            budget = f"{run['evaluations']:,} evaluations"
        name = "`shared-sa`" if run["method"] == "auto" else f"`{run['method']}`"
        cells = (f"{median(each):.1%} ({max(each):.1%})" for each in run["excess"].values())
        rows.append([budget, name, *cells])
    return table(["budget", "algorithm", *result["rows"][0]["excess"]], rows)


def own_move(result: Result) -> str:
    """Return the comparison with SciPy."""
    rows = result["rows"]
    middle = {key: median(row[key] for row in rows) for key in rows[0]}
    return wrapped(
        f"With a user's own move, compiled by Numba, tho40 ends {middle['ours']:.2%} "
        f"above the best known value after {middle['seconds']:.1f} s of CPU time on "
        f"{hardware(result)}. SciPy's `quadratic_assignment`, restarted for the same time, ends "
        f"{middle['scipy']:.2%} above it. These are medians of {len(rows)} seeds, of which SciPy "
        f"wins {sum(row['scipy'] < row['ours'] for row in rows)}. Numba first compiles for "
        f"{result['compile_s']:.1f} s, which is not counted."
    )


def real_ranks(result: Result) -> str:
    """Return the confirmation of a simulated search."""
    speedup = result["evaluations"] * result["sleep_s"] / result["seconds"]
    return wrapped(
        f"On {result['ranks']} real ranks that share {hardware(result)}, {result['rounds']} rounds "
        f"of {result['points']} points end at the same length of kroA100 as the simulation. Each "
        f"evaluation sleeps for {1e3 * result['sleep_s']:g} ms, and the search takes "
        f"{result['seconds']:.0f} s: one rank would sleep {speedup:.1f} times as long."
    )


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    parts = {"quality": quality, "move": own_move, "ranks": real_ranks}
    return {f"annealing {name}": text(read(f"annealing_{name}")) for name, text in parts.items()}
