"""Searches with small budgets, failing functions, constraints, callbacks and later changes."""

import math

import numpy as np
from scipy.optimize import LinearConstraint, NonlinearConstraint

from paropt_hpc import minimize
from paropt_hpc.metaheuristics import Binary, Permutation

BOX = [(-4, 6)] * 3
PLACES = np.exp(2j * np.pi * np.random.default_rng(0).permutation(16) / 16)


def bowl(x):
    return ((x - 2) ** 2).sum(axis=0)


def detour(order):
    return abs(PLACES[order] - PLACES[np.roll(order, 1)]).sum() / (32 * math.sin(np.pi / 16)) - 1


def anneal(function, seed, bounds=BOX, **options):
    return minimize(function, bounds, method="sa", evaluations=450, seed=seed, **options).fun


def error_of_annealing_on_a_bowl(seed):
    return anneal(bowl, seed)


def error_of_annealing_from_a_failing_corner(seed):
    return anneal(lambda x: sum(v + 1 / v - 2 for v in x.tolist()), seed, [(0, 4)] * 3, x0=[0] * 3)


def error_of_annealing_that_stops_at_convergence(seed):
    return anneal(bowl, seed, callback=lambda x, convergence: convergence >= 1)


def error_of_annealing_with_squeezed_values(seed):
    return anneal(lambda x: np.squeeze(bowl(x)), seed, vectorized=True)


def error_of_annealing_between_two_regions(seed):
    return anneal(bowl, seed, constraints=NonlinearConstraint(lambda x: x[1] * x[2], 3, np.inf))


def error_of_annealing_beside_a_penalty(seed):
    return anneal(lambda x: 1e12 if x[0] < 0 else bowl(x), seed)


def error_of_annealing_of_a_subset(seed):
    at_most_5, worth = LinearConstraint(np.ones((1, 20)), 0, 5), np.arange(20)
    return anneal(lambda x: 1 - worth @ x / 85, seed, Binary(20), constraints=at_most_5)


def error_in_generations_after_a_raised_budget(seed):
    for budget in 300, 1500:
        found = minimize(
            bowl, BOX, method="lshade", evaluations=budget, seed=seed, folder="run", resume=True,
            callback=lambda intermediate_result: intermediate_result.nit > 1000,
        )  # fmt: skip
    return max(found.fun, found.nit / 500 - 1)


def error_of_the_default_where_half_is_nan(seed):
    return minimize(lambda x: bowl(x) if x[0] > 1 else np.nan, BOX, evaluations=400, seed=seed).fun


def error_of_the_default_with_integers(seed):
    return minimize(bowl, BOX, integrality=[True, False, True], evaluations=400, seed=seed).fun


def error_of_an_order_on_a_small_budget(seed):
    return minimize(detour, Permutation(16), evaluations=150, seed=seed).fun


def error_of_an_order_from_the_best_guess(seed):
    best = np.argsort(np.angle(PLACES))
    return minimize(detour, Permutation(16), x0=best, evaluations=300, seed=seed).fun


def error_of_an_order_that_mostly_fails(seed):
    def cost(order):
        if order[0] > 7 or order[1] > 7:
            raise ValueError("a route must begin at two depots")
        return detour(order)

    return minimize(cost, Permutation(16), evaluations=2500, seed=seed).fun


def error_of_an_order_with_a_constraint(seed):
    rising = NonlinearConstraint(lambda order: np.diff(order[:4].astype(int)), 0, np.inf)
    found = minimize(detour, Permutation(16), constraints=rising, evaluations=2500, seed=seed)
    return found.fun if all(rising.fun(found.x) > 0) else np.inf


def error_of_a_short_order_on_a_plateau(seed):
    return minimize(lambda x: float(list(x) != [3, 1, 4, 0, 2]), Permutation(5), seed=seed).fun


def error_of_an_order_with_a_raised_budget(seed):
    for budget in 300, 2500:
        found = minimize(
            detour, Permutation(16), evaluations=budget, seed=seed, folder="run", resume=True
        )
    return found.fun


def error_of_ants_without_distances(seed):
    return minimize(detour, Permutation(16), method="mmas", evaluations=1000, seed=seed).fun


def error_of_parallel_in_a_corner(seed):
    return minimize(lambda x: (6 - x).sum(), BOX, evaluations=800, parallel=16, seed=seed).fun


def error_of_parallel_inside_a_penalty(seed):
    def walled(x):
        return bowl(x) if bowl(x) < 9 else 1e6

    return minimize(walled, BOX, evaluations=600, parallel=16, seed=seed).fun


def error_of_asynchronous_with_noise(seed):
    rng, keys = np.random.default_rng(seed), {"parallel": 8, "asynchronous": True, "noisy": True}
    return bowl(minimize(lambda x: bowl(x) + rng.normal(), BOX, None, 500, seed=seed, **keys).x)


def error_after_resumes_with_undeclared_noise(seed):
    rng = np.random.default_rng(seed)
    for budget in 120, 240, 600:
        found = minimize(
            lambda x: bowl(x) + 1e-3 * rng.integers(2), BOX, evaluations=budget, seed=seed,
            folder="run", resume=True,
        )  # fmt: skip
    return bowl(found.x)


def error_after_a_warm_start_with_wider_bounds(seed):
    minimize(bowl, [(-4, 1)] * 3, evaluations=120, seed=seed, folder="run")
    return minimize(bowl, BOX, evaluations=400, seed=seed, earlier="run").fun
