"""What searches find in 200 evaluations: 8 functions of BBOB in 5 dimensions, 4 mixed problems.

    pip install coco-experiment cma greenlet torch
    python benchmarks/search/bench_few_evaluations.py --json FILE

Every method solves every problem with 5 seeds, which for BBOB are also the instances. Of each
problem and seed the methods are ranked by their best value; the result is their mean rank. No times
are measured, so the machine may be busy. The settings of our default were chosen on
the same problems and seeds. The results of each method are kept in the file:
``--methods`` runs some of them, and what is in the file is repeated only with ``--again``.
"""

import argparse
import functools
import itertools
import json
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.results import write
from rich.console import Console
from rich.table import Table

from paropt_hpc.metaheuristics import Categorical, Integer, Real, Record, Space, make_sampler
from paropt_hpc.metaheuristics.samplers.optuna_samplers import Distributions
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.settings.default_algorithm import default_algorithm

BUDGET, SEEDS = 200, range(1, 6)
BBOB = (1, 3, 6, 8, 10, 15, 17, 21)  # from a sphere to many unequal peaks
Row = Any
Objective = Callable[[Row], float]


def bbob(number: int, seed: int) -> tuple[Space, Objective]:
    """Return an instance of a BBOB function."""
    import cocoex

    suite = cocoex.Suite("bbob", f"instances: {seed}", f"dimensions: 5 function_indices: {number}")
    problem = next(iter(suite))
    return Space.box([-5.0] * 5, [5.0] * 5), lambda row: float(problem(row))


def vessel(_: int) -> tuple[Space, Objective]:
    """Return the pressure vessel of Sandgren (1990): plates come in steps of a sixteenth inch."""
    space = Space(
        {
            "shell": Integer(1, 99),
            "head": Integer(1, 99),
            "radius": Real(10, 200),
            "length": Real(10, 240),
        }
    )

    def cost(row: Row) -> float:
        point = space.decode(row)
        shell, head = point["shell"] / 16, point["head"] / 16
        r, length = point["radius"], point["length"]
        volume = np.pi * r**2 * length + 4 / 3 * np.pi * r**3
        lacking = max(0, 0.0193 * r / shell - 1) + max(0, 0.00954 * r / head - 1)
        lacking += max(0, 1_296_000 / volume - 1)
        price = 0.6224 * shell * r * length + 1.7781 * head * r**2
        return price + 3.1661 * shell**2 * length + 19.84 * shell**2 * r + 1e5 * lacking

    return space, cost


def beam(_: int) -> tuple[Space, Objective]:
    """Return the lightest beam of three materials, in plates of whole millimetres."""
    materials = {
        "steel": (7850, 210e9, 160e6),
        "aluminium": (2700, 70e9, 95e6),
        "oak": (700, 12e9, 11e6),
    }
    space = Space({
        "material": Categorical([*materials]), "flange": Integer(5, 60), "web": Integer(5, 60),
        "height": Real(0.1, 0.5), "width": Real(0.05, 0.4),
    })  # fmt: skip

    def mass(row: Row) -> float:
        point = space.decode(row)
        density, stiffness, strength = materials[point["material"]]
        h, b, web = point["height"], point["width"], min(point["web"] / 1e3, point["width"])
        inner = max(0, h - point["flange"] / 500)
        moment = (b * h**3 - (b - web) * inner**3) / 12
        bend = 20e3 * 4**3 / 48 / stiffness / moment / 0.005
        stress = 20e3 * h / 2 / moment / strength
        return density * 4 * (b * h - (b - web) * inner) + 1e3 * (
            max(0, bend - 1) + max(0, stress - 1)
        )

    return space, mass


def ellipsoid(seed: int) -> tuple[Space, Objective]:
    """Return a rotated ellipsoid over reals and integers; each category moves its minimum."""
    rng = np.random.default_rng(seed)
    turn = np.linalg.qr(rng.standard_normal((5, 5)))[0]
    centres = rng.uniform(-3, 3, (4, 5))
    space = Space(
        {"x": Real(-5, 5, size=3), "n": Integer(-5, 5, size=2), "kind": Categorical([*"abcd"])}
    )

    def value(row: Row) -> float:
        point = space.decode(row)
        kind = "abcd".index(point["kind"])
        z = turn @ ([*point["x"], *point["n"]] - centres[kind])
        return float((10 ** np.linspace(0, 3, 5) * z**2).sum() + 100 * kind)

    return space, value


@functools.cache
def digits() -> Any:
    """Return a part of the digits to train on, and another to test."""
    from sklearn.datasets import load_digits

    x, y = load_digits(return_X_y=True)
    return x[:500] / 16, y[:500], x[500:1200] / 16, y[500:1200]


def machine(seed: int) -> tuple[Space, Objective]:
    """Return the loss of a support vector machine by its settings."""
    from sklearn.metrics import hinge_loss
    from sklearn.svm import SVC

    x, y, x_test, y_test = digits()
    space = Space({
        "kernel": Categorical(["poly", "rbf", "sigmoid"]), "C": Real(1e-3, 1e3, log=True),
        "gamma": Real(1e-5, 10, log=True), "degree": Integer(1, 6), "coef0": Real(-1, 2),
    })  # fmt: skip

    def loss(row: Row) -> float:
        fitted = SVC(**space.decode(row), max_iter=2000).fit(x, y)
        return float(hinge_loss(y_test, fitted.decision_function(x_test)))

    return space, loss


PROBLEMS = {f"BBOB f{n}": functools.partial(bbob, n) for n in BBOB}
PROBLEMS |= {"vessel": vessel, "beam": beam, "ellipsoid": ellipsoid, "SVM": machine}


def optuna(kind: str, **options: Any) -> Callable[[Space, Objective, int], None]:
    """Return a baseline: a sampler of Optuna."""

    def search(space: Space, objective: Objective, seed: int) -> None:
        import optuna

        optuna.logging.set_verbosity(optuna.logging.ERROR)
        study = optuna.create_study(sampler=getattr(optuna.samplers, kind)(seed=seed, **options))
        distributions = Distributions(space)
        for _ in range(BUDGET):
            trial = study.ask(distributions.of)
            study.tell(trial, objective(distributions.row(trial.params)))

    return search


def pycma(space: Space, objective: Objective, seed: int) -> None:
    """Run pycma on the unit cube; integers and categories are its integer variables."""
    import cma

    width = space.upper - space.lower
    kinds = (space.variables[name] for name in space.variables)
    whole = (
        [isinstance(k, Integer | Categorical) for k in kinds for _ in range(k.size or 1)]
        if space.named
        else [False] * space.dimension
    )
    scale = np.where(whole, 1.0, width)
    options = {"bounds": [list(space.lower / scale), list(space.upper / scale)], "verbose": -9}
    options |= {"integer_variables": [i for i, one in enumerate(whole) if one], "seed": seed}
    options |= {"CMA_stds": list(np.where(whole, width, 1.0)), "maxfevals": BUDGET}
    middle = (space.lower + space.upper) / 2 / scale
    cma.fmin2(lambda x: objective(np.asarray(x) * scale), middle, 0.25, options, restarts=9)


def ours(space: Space, objective: Objective, seed: int) -> None:
    """Run the default algorithm of `paropt optimize`."""
    config = SearchConfig(budget={"evaluations": BUDGET})
    options, _ = default_algorithm(config.traits(space))
    sampler = make_sampler(options.pop("name"), space, seed=seed, **options)
    for number in range(BUDGET):
        row = sampler.suggest(number)
        sampler.tell(Record(number, row, [objective(row)]))


BASELINES = {
    "Optuna TPE": optuna("TPESampler", multivariate=True),
    "Optuna GP": optuna("GPSampler"),
    "pycma": pycma,
}
METHODS = {"paropt": ours, **BASELINES}


def best_value(method: str, problem: str, seed: int) -> float:
    """Return the best value that a method finds in the budget."""
    space, objective = PROBLEMS[problem](seed)
    values: list[float] = []

    def watched(row: Row) -> float:
        values.append(objective(row))
        return values[-1]

    METHODS[method](space, watched, seed)
    return min(values[:BUDGET])


def mean_ranks(found: dict[str, dict[str, float]]) -> dict[str, dict[str, float]]:
    """Return the mean rank of each method on each problem, over the seeds that all of them have.

    Equal values share their ranks.
    """
    means: dict[str, dict[str, float]] = {method: {} for method in found}
    for problem in PROBLEMS:
        cases = [f"{problem}, {seed}" for seed in SEEDS]
        cases = [case for case in cases if all(case in row for row in found.values())]
        values = np.array([[row[case] for case in cases] for row in found.values()])
        below = (values[:, None] > values[None]).sum(1)
        equal = (values[:, None] == values[None]).sum(1)
        for method, rank in zip(found, (below + (equal + 1) / 2).mean(1), strict=True):
            means[method][problem] = float(rank)
    return means


def main() -> None:
    """Run what is missing in the file, and print the mean ranks of the methods."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, required=True, help="results, which are added to")
    parser.add_argument("--methods", nargs="+", default=[*METHODS], choices=METHODS)
    parser.add_argument("--report", action="store_true", help="run nothing, only print the ranks")
    parser.add_argument("--again", action="store_true", help="replace results of these methods")
    options = parser.parse_args()
    warnings.filterwarnings("ignore")  # of experimental parts of Optuna
    result: dict[str, Any] = {"subject": "few_evaluations", "budget": BUDGET, "best": {}}
    if options.json.exists():
        result = json.loads(options.json.read_text("utf-8"))
    for method in [] if options.report else options.methods:
        found = result["best"].setdefault(method, {})
        for problem, seed in itertools.product(PROBLEMS, SEEDS):
            if options.again or f"{problem}, {seed}" not in found:
                found[f"{problem}, {seed}"] = best_value(method, problem, seed)
                write(options.json, result, adds=True)
    means = mean_ranks({method: result["best"][method] for method in options.methods})
    table = Table("mean rank", *means)
    for problem in PROBLEMS:
        table.add_row(problem, *(f"{row[problem]:.1f}" for row in means.values()))
    table.add_row("all", *(f"{np.mean([*row.values()]):.2f}" for row in means.values()))
    Console().print(table)


if __name__ == "__main__":
    main()
