"""Short searches by every algorithm, on every kind of variable that it takes.

No argument has its default, and no two of a case are equal, so one that is ignored or mistaken for
another changes the points.
"""

from typing import NamedTuple

import numpy as np

from paropt_hpc import metaheuristics as search
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Binary, Categorical, Integer, Permutation, Real, Space

SEED = 41
STAGES = 4
VARIABLES = {
    "real": {"x": Real(-1.7, 3.1, size=3), "rate": Real(0.02, 2.3, log=True)},
    "integer": {"n": Integer(-4, 9, size=2), "width": Integer(2, 37, log=True)},
    "stepped": {"gap": Real(0.25, 3.25, step=0.125, size=2), "odd": Integer(1, 19, step=2)},
    "categorical": {name: Categorical(list(name)) for name in ("abc", "defgh", "ijkl", "mnopqr")},
    "binary": {"bits": Binary(11)},
    "permutation": {"tour": Permutation(14)},
}
VARIABLES["mixed"] = {
    "x": Real(-1.7, 3.1, size=2),
    "n": Integer(-4, 9),
    "abc": Categorical(list("abc")),
    "on": Binary(),
}
ALL = tuple(VARIABLES)
NO_TOURS = tuple(kind for kind in ALL if kind != "permutation")
FEW_COLUMNS = tuple(kind for kind in NO_TOURS if kind != "binary")
TOURS = ("permutation",)
REALS = ("real",)
MIXED = ("mixed",)


class Variant(NamedTuple):
    """Arguments of an algorithm. `steps` are generations; of a sampler or search, evaluations."""

    kinds: tuple[str, ...]
    options: dict
    steps: int
    is_whole_search: bool = False


def on(kinds, steps=12, **options):
    return Variant(kinds, options, steps)


def ranked(kinds, steps=12, /, population=14, **options):
    """Return a variant with the arguments that nearly all algorithms have."""
    penalty = search.AdaptivePenalty(1.3, memory=2, grow=1.9, shrink=1.2)
    return Variant(kinds, {"population": population, "constraints": penalty} | options, steps)


def sampled(kinds, steps=40, **options):
    return on(kinds, steps, constrained=True, **options)


def searched(evaluations, **options):
    return Variant(REALS, options, evaluations, is_whole_search=True)


def numbers(count, offset):
    """Return irregular numbers in [0, 1), by operations that every processor rounds alike."""
    return np.sqrt(np.arange(count) * 1009.0 + offset + 0.3) % 1


def flip(x, rng):
    """A move that returns the change of `objective`."""
    before = objective(x[None])[0]
    x[rng.integers(len(x))] ^= True
    return objective(x[None])[0] - before


ONE_WAY = numbers(14 * 14, 5).reshape(14, 14) * (1 - np.eye(14))
ANTS = {"alpha": 1.4, "beta": 2.6, "evaporation": 0.31, "neighbours": 5}
CMA = {"sigma": 0.27, "tolerance": 900.0}  # so large that a short run ends, or restarts
START = [0.4, -0.9, 2.2, -0.6]
RATES = {"crossover_rate": 0.77, "mutation_rate": 0.23}
GENES = RATES | {"crossover_index": 7.0, "mutation_index": 11.0}
OTHER_GENES = RATES | {
    "crossover": "blend",
    "crossover_index": 0.35,
    "mutation": "gaussian",
    "mutation_index": 0.17,
    "order_crossover": "pmx",
    "order_mutation": "swap",
}
# Its better half must span every space, or rounding errors would choose some of its axes.
SWARM = 34
PULLS = {"inertia": 0.61, "own": 1.23, "social": 1.87}
COOLING = {"steps": 9, "start_temperature": 3.7, "end_temperature": 0.06}

# A title begins with the name of the algorithm. Further variants take its other operators.
VARIANTS = {
    "ga": ranked(ALL, tournament=3, survival="generational", elite=4, **GENES),
    "ga by rank": ranked(MIXED + TOURS, selection="rank", **OTHER_GENES),
    "ga by roulette": ranked(
        TOURS, selection="roulette", order_crossover="edge", order_mutation="insertion"
    ),
    "fresh-ga": ranked(NO_TOURS),
    "nsga2": on(ALL, population=14, objectives=3, **GENES),
    "nsga2 blending": on(MIXED + TOURS, population=10, **OTHER_GENES),
    "de": ranked(ALL, mutation="current-to-best/1", weight=0.63, crossover=0.71),
    "de adapting": ranked(REALS, mutation="best/1"),
    "jde": ranked(ALL),
    "classic-de": ranked(
        ALL, strategy="rand2exp", mutation=(0.37, 0.83), recombination=0.59, init="random"
    ),
    "classic-de from the best": ranked(REALS, mutation=0.67),
    "lshade": ranked(ALL, budget=90, greediness=0.33, archive=0.7),
    "pso": ranked(ALL, neighbourhood="ring", speed_limit=0.37, bounds="periodic", **PULLS),
    "pso absorbing": ranked(REALS, neighbourhood="von-neumann", bounds="absorb"),
    "pso reflecting": ranked(REALS),
    "binary-pso": ranked(("binary",), neighbourhood="global", speed_limit=2.9, **PULLS),
    "eigen-pso": ranked(ALL, population=SWARM),
    "sa": ranked(ALL, cooling="lundy-mees", starts=17, **COOLING),
    "sa geometric": ranked(REALS, **COOLING),
    "sa adaptive": ranked(REALS, cooling="adaptive", **COOLING),
    "sa steered": ranked(ALL, cooling="steered", steps=11),
    "tempering": ranked(ALL, coldest=0.07, hottest=4.3, exchange_every=3),
    "shared-sa": ranked(ALL, cycle=95),
    "shared-sa walking": on(("binary",), population=5, cycle=45, move=flip, walk=3),
    "mmas": ranked(TOURS, distances=ONE_WAY + ONE_WAY.T, local_search=False, **ANTS),
    "mmas improving": ranked(TOURS, 4, distances=ONE_WAY + ONE_WAY.T, kicks=1),
    **{
        name: ranked(ALL, sigma=0.27)
        for name in ("cmaes", "sep-cmaes", "ipop-cmaes", "bipop-cmaes", "box-cmaes")
    },
    "cmaes restarting": ranked(REALS, 28, start=START, restarts="ipop", **CMA),
    "sep-cmaes restarting": ranked(REALS, 28, start=START, restarts="bipop", **CMA),
    "ipop-cmaes restarting": ranked(REALS, 28, start=START, **CMA),
    "bipop-cmaes restarting": ranked(REALS, 48, start=START, **CMA),
    "box-cmaes restarting": ranked(REALS, 28, start=START, separable=True, **CMA),
    **{
        f"{name} keeping its start": ranked(REALS, 28, start=START, keep_start=True)
        for name in ("cmaes", "sep-cmaes", "ipop-cmaes", "bipop-cmaes", "box-cmaes")
    },
    "box-cmaes with choices": ranked(MIXED, learn_choices=True),
    "box-cmaes with switches": ranked(MIXED, 24, switches=True),
    # These arguments act only in a whole search, or after failures.
    "nsga2 searching": searched(120, population=12, front_size=2),
    "lshade searching": searched(400, population=7, budget=60, restart=True),
    "sa searching": searched(40, population=3, redraw=True),
    "random": sampled(ALL, 8),
    "halton": sampled(ALL, 8),
    "sobol": sampled(ALL, 8),
    "grid": sampled(NO_TOURS, 8, points=7),
    "steady-ga": sampled(ALL, 24, population=6, **RATES),
    "steady-pso": sampled(ALL, 88, population=SWARM),
    "steady-cmaes": sampled(NO_TOURS, population=9, sigma=0.27),
    "steady-cmaes restarting": sampled(REALS, 240, population=7, separable=True, **CMA),
    "steady-box-cmaes": sampled(NO_TOURS, population=9, sigma=0.27, noisy=True),
    "steady-box-cmaes restarting": sampled(REALS, 240, population=7, separable=True, **CMA),
    "steady-cmaes keeping no start": sampled(REALS, keep_start=True),
    "steady-box-cmaes keeping no start": sampled(REALS, keep_start=True),
    "catcma": sampled(NO_TOURS, population=7),
    "tpe": sampled(NO_TOURS, 12, startup=6),
    # The same holds as for `SWARM`, so it gets a bit only among the mixed variables.
    "tpe-cmaes": sampled(FEW_COLUMNS, 24, startup=6, explore=9, sigma=0.27, population=5),
    "tpe-cmaes keeping no start": sampled(REALS, 24, explore=9, keep_start=True),
}


def objective(vectors, number=0):
    """Return a bowl whose weights all differ, so that only equal points tie."""
    n = vectors.shape[1]
    errors = vectors - (2 * numbers(n, 11 + number) - 0.5)
    return (errors * errors * (0.5 + numbers(n, 23 + 7 * number))).sum(axis=1)


def violation(vectors):
    return np.maximum(0.37 + 0.71 * vectors[:, 0] - 1.13 * vectors[:, -1], 0)


def vectors_of(space, rows):
    """Round the points, so that their last bits decide no comparison."""
    return space.vectors(rows).round(6)


def generations(name, space, variant):
    """Yield the rows that an algorithm asks for."""
    algorithm = search.make(name, space, seed=SEED, **variant.options)
    for _ in range(variant.steps):
        rows = algorithm.ask()
        yield rows.copy()
        vectors = vectors_of(space, rows)
        values = objective(vectors)
        if name == "nsga2":
            outputs = range(variant.options.get("objectives", 2))
            values = np.column_stack([objective(vectors, number) for number in outputs])
        algorithm.tell(rows, values, violation(vectors))


def suggestions(name, space, variant):
    """Yield those of a sampler, each as an array of one row."""
    sampler = search.make_sampler(name, space, seed=SEED, **variant.options)
    for number in range(variant.steps):
        rows = np.array([sampler.suggest(number)])
        yield rows
        vectors = vectors_of(space, rows)
        values = [objective(vectors)[0], violation(vectors)[0]]
        sampler.tell(search.Record(number, rows[0], values))


def evaluations(name, space, variant):
    """Return the rows that a `Search` evaluates, of which the first four fail, and its front."""
    seen = []
    outputs = 2 if name == "nsga2" else 1

    def function(row):
        seen.append(np.array([row]))
        values = [objective(vectors_of(space, seen[-1]), number)[0] for number in range(outputs)]
        return np.squeeze(values) * (1 if len(seen) > 4 else np.nan)

    algorithm = search.make(name, space, seed=SEED, **variant.options)
    whole = search.Search(SerialCommunicator(), algorithm, search.Scalar(function, outputs=outputs))
    result = whole.run(search.Budget(evaluations=variant.steps))
    return seen if result.front is None else [*seen, result.front[0]]


def trajectory(name, kind, variant):
    """Return for each stage a weighted sum of all its points. Unlike a hash, it bears rounding."""
    space = Space(VARIABLES[kind])
    walk = generations if name in search.ALGORITHMS else suggestions
    if variant.is_whole_search:
        walk = evaluations
    rows = np.concatenate(list(walk(name, space, variant)))
    shares = ((rows - space.lower) / (space.upper - space.lower)).ravel()
    weighted = shares * (1 + numbers(shares.size, 3))
    return [round(float(stage.sum()), 8) for stage in np.array_split(weighted, STAGES)]
