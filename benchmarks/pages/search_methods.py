"""The recommended CMA-ES, swarm and annealer beside our other methods and other libraries."""

from statistics import mean, median

from harness.layout import table, wrapped
from harness.results import read

_BOWLS = ("box-cmaes", "ipop-cmaes", "sep-cmaes", "pycma")
_SWARMS = ("eigen-pso", "pso", "pygmo")
#: the problems of each row, what it shows, and its solvers
_ROWS = (
    (["scaled"], "100 variables, condition 1e6, 250 rounds: best value", _BOWLS),
    (["sphere"], "a sphere of 1,000 variables, 400 rounds: best value", _BOWLS),
    (["swarm 5", "swarm 20"], "swarms, 1,000 evaluations per variable", _SWARMS),
    (["large swarm 5", "large swarm 20"], "swarms, 100 rounds", _SWARMS),
    (["annealing 5", "annealing 20"], "annealing, 100 rounds", ("shared-sa", "sa")),
)


def _values(problem: str, solver: str) -> list[float]:
    runs = read("search_methods")["runs"]
    return [run["value"] for run in runs if (run["problem"], run["solver"]) == (problem, solver)]


def _cell(problems: list[str], solver: str) -> str:
    name = solver if solver.startswith("py") else f"`{solver}`"
    if len(problems) == 1:
        return f"{name} {median(_values(problems[0], solver)):.2g}"
    return f"{name} " + "; ".join(f"{mean(_values(one, solver)):.1%}" for one in problems)


def texts() -> dict[str, str]:
    """Return the table, and the text on the asynchronous swarm and on real ranks."""
    lines = []
    for problems, title, solvers in _ROWS:
        cells = [_cell(problems, one) for one in solvers if _values(problems[0], one)]
        lines.append((title, *cells, *[""] * (3 - len(cells))))
    speedup = mean(_values("uneven", "eigen-pso")) / mean(_values("uneven", "steady-pso"))
    text = (
        f"With log-normal durations on 128 simulated ranks, `asynchronous` takes `eigen-pso` to "
        f"30% of the targets in 5 variables {speedup:.1f} times sooner."
    )
    if real := _values("scaled on ranks", "box-cmaes"):
        text += (
            f" On the problem with 100 variables, 32 real ranks end at {real[0]:.3g}, and one "
            f"process at {_values('scaled', 'box-cmaes')[0]:.3g}."
        )
    return {
        "search methods table": table(("problem", "recommended", "our other", "baseline"), lines),
        "search methods": wrapped(text),
    }
