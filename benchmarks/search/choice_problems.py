"""Random problems with bits, integers or choices. Each cost takes one vector per row.

An infeasible point costs `INFEASIBLE` plus its violation, so every solver ranks by Deb's rules.
"""

from collections.abc import Callable

import numpy as np

from paropt_hpc.metaheuristics import Binary, Categorical, Integer, Real, Space

Instance = tuple[Space, Callable[[np.ndarray], np.ndarray]]
INFEASIBLE = 1e7


def _ranked(values: np.ndarray, excesses: np.ndarray) -> np.ndarray:
    violation = excesses.clip(0).sum(axis=1)
    return np.where(violation > 0, INFEASIBLE + violation, values)


def knapsack(rng: np.random.Generator) -> Instance:
    """Pack 120 items within three capacities; profits are correlated with weights."""
    weights = rng.integers(1, 1000, (120, 3))
    profits = weights.sum(axis=1) // 3 + rng.integers(500, size=120)
    return Space(Binary(120)), lambda x: _ranked(-x @ profits, (3 * x - 1) @ weights)


def max_cut(rng: np.random.Generator) -> Instance:
    """Cut a graph of 140 vertices and 500 weighted edges."""
    (tails, heads), weights = rng.integers(140, size=(2, 500)), rng.integers(1, 10, 500)
    return Space(Binary(140)), lambda x: -abs(x[:, tails] - x[:, heads]) @ weights


def set_cover(rng: np.random.Generator) -> Instance:
    """Cover 100 elements by the cheapest of 180 sets; each element is in eight."""
    covers = rng.permuted(np.tile(np.arange(180) < 8, (100, 1)), axis=1).T.astype(float)
    prices = rng.integers(1, 100, 180)
    return Space(Binary(180)), lambda x: _ranked(x @ prices, 1 - x @ covers)


def feature_selection(rng: np.random.Generator) -> Instance:
    """Select among 120 correlated features for a nearest-centroid classifier, by held-out loss."""
    labels = rng.choice([-1, 1], (500, 1))
    shifts = rng.normal(0, 0.3, 120) * (rng.random(120) < 0.5)
    shared = rng.normal(size=(500, 10)) @ rng.normal(0, 0.3, (10, 120))
    signed = labels * (labels * shifts + shared + rng.normal(size=(500, 120)))
    votes = (signed[:200].mean(axis=0) * signed[200:]).T
    return Space(Binary(120)), lambda x: np.log1p(np.exp(-x @ votes)).mean(1) + 0.001 * x.sum(1)


def shifts(rng: np.random.Generator) -> Instance:
    """Hire up to 15 workers for each of 42 overlapping shifts; unmet demand costs overtime."""
    demand = rng.poisson(np.tile([15, 20, 35, 45, 40, 25], 7))
    wages = rng.integers(20, 30, 42)

    def cost(x: np.ndarray) -> np.ndarray:
        present = sum(np.roll(x, periods, axis=1) for periods in range(5))
        return x @ wages + 15 * np.maximum(demand - present, 0).sum(axis=1)

    return Space(Integer(0, 15, size=42)), cost


def bounded_knapsack(rng: np.random.Generator) -> Instance:
    """Pack up to 12 copies of each of 40 items within three capacities."""
    weights = rng.integers(1, 1000, (40, 3))
    profits = weights.sum(axis=1) // 3 + rng.integers(500, size=40)
    return Space(Integer(0, 12, size=40)), lambda x: _ranked(-x @ profits, (x - 4) @ weights)


def _with_choices(reals: int, choices: int, values: int) -> Space:
    each = {f"choice{i}": Categorical(range(values)) for i in range(choices)}
    return Space({"x": Real(-3, 3, size=reals), **each})


def one_switch(rng: np.random.Generator) -> Instance:
    """Solve ten linear equations; one choice among four scales the misfit and adds to it."""
    matrix, solution, extra = rng.normal(size=(10, 10)), rng.uniform(-2, 2, 10), rng.permutation(4)

    def cost(x: np.ndarray) -> np.ndarray:
        misfit = (((x[:, :10] - solution) @ matrix) ** 2).sum(axis=1)
        return misfit + (1 + misfit) * extra[x[:, 10].astype(int)]

    return _with_choices(10, 1, 4), cost


def regression(rng: np.random.Generator) -> Instance:
    """Fit eight coefficients of correlated inputs, and one of four transforms for four of them."""
    inputs = rng.normal(size=(8, 60)) + rng.normal(size=60)
    forms = np.array([inputs, np.sin(inputs), abs(inputs), inputs.clip(0)])

    def model(x: np.ndarray) -> np.ndarray:
        chosen = forms[x[:, 8:].astype(int), np.arange(4)]
        return (x[:, :4, None] * chosen).sum(axis=1) + x[:, 4:8] @ inputs[4:]

    data = model(np.append(rng.uniform(-2, 2, 8), rng.integers(4, size=4))[None])
    return _with_choices(8, 4, 4), lambda x: ((model(x) - data) ** 2).mean(axis=1)


def pipeline(rng: np.random.Generator) -> Instance:
    """Choose diameter and one of three materials for six pipes, within a total loss of pressure."""
    lengths, (price, friction) = rng.uniform(1, 3, 6), rng.uniform(1, 2, (2, 6, 3))

    def cost(x: np.ndarray) -> np.ndarray:
        diameters, chosen = 2 ** (x[:, :6] / 2), (np.arange(6), x[:, 6:].astype(int))
        loss = (friction[chosen] / diameters**5) @ lengths
        return _ranked((price[chosen] * diameters**1.5) @ lengths, loss[:, None] - 15)

    return _with_choices(6, 6, 3), cost


BITS = knapsack, max_cut, set_cover, feature_selection
INTEGERS = shifts, bounded_knapsack
MIXED = one_switch, regression, pipeline
