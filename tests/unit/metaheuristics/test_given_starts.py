"""No algorithm ends worse than the best start that it was given and has evaluated."""

import numpy as np
import pytest
from search_trajectories import ONE_WAY, VARIABLES, VARIANTS

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import ClassicDE, Integer, Permutation, Real, Space
from paropt_hpc.metaheuristics.variables import Fixed

TOURS = np.random.default_rng(0).permuted(np.tile(np.arange(14), (6, 1)), axis=1)
STARTS = [
    (name, kind)
    for name, variant in VARIANTS.items()
    for kind in ("real", "mixed", "binary", "permutation")
    if " " not in name and kind in variant.kinds
]


def flat(x):
    """Return a point with names as a vector, with the code of a letter for a choice."""
    return np.hstack([ord(one) if isinstance(one, str) else one for one in x.values()]) * 1.0


def search(f, bounds, **arguments):
    return minimize(f, bounds, comm=SerialCommunicator(), **{"evaluations": 40} | arguments)


@pytest.mark.medium
@pytest.mark.parametrize(("name", "kind"), STARTS)
def test_a_guess_is_never_lost(name, kind):
    space = Space(VARIABLES[kind])
    guess = space.decode(space.sample(1, np.random.default_rng(1))[0])

    def needle(x):
        """Everything else leads away from the guess."""
        distance = abs(flat(x) - flat(guess)).sum()
        value = 0.0 if distance < 1e-9 else 1 + 1 / (1 + distance)
        return (value, value) if name == "nsga2" else value

    options = {"distances": ONE_WAY + ONE_WAY.T} if name == "mmas" else {}
    result = search(needle, VARIABLES[kind], x0=guess, method=name, options=options)
    assert np.min(result.fun) == 0


@pytest.mark.parametrize("kind", VARIABLES)
def test_the_best_of_init_is_never_lost(kind):
    space = Space(VARIABLES[kind])
    rows = space.sample(6, np.random.default_rng(1))
    best = flat(space.decode(rows[4]))
    result = search(
        lambda x: float(abs(flat(x) - best).sum() > 1e-9), VARIABLES[kind], init=space.vectors(rows)
    )
    assert result.fun == 0


@pytest.mark.parametrize("numbers", [TOURS, TOURS + 1, TOURS / 14 - 5], ids=["0", "1", "keys"])
def test_starting_tours_keep_their_order_and_other_variables_are_clipped(numbers):
    space = Space({"x": Real(0, 1), "c": Fixed(7), "tour": Permutation(14), "n": Integer(2, 5)})
    init = np.column_stack([[-1, 0, 0.5, 1, 2, 3], [7] * 6, numbers, [0, 2, 3, 4, 5, 9]])
    expected = np.column_stack([[0, 0, 0.5, 1, 1, 1], [7] * 6, TOURS, [2, 2, 3, 4, 5, 5]])
    np.testing.assert_array_equal(space.vectors(ClassicDE(space, init=init).ask()), expected)


def test_the_tours_of_a_strategy_are_evaluated():
    def strategy(candidate, population, rng):
        return TOURS[0]

    result = search(
        lambda tour: float((tour != TOURS[0]).any()), Permutation(14), strategy=strategy,
        popsize=1, polish=False,
    )  # fmt: skip
    assert result.fun == 0
