"""The codes by which `fresh-ga` tells its points apart."""

import pickle

import numpy as np
import pytest

from paropt_hpc.metaheuristics import Binary, Real, Space, make
from paropt_hpc.metaheuristics.algorithms.fresh_genetic import Lattice

WIDE = pytest.mark.parametrize(("low", "high"), [(1e-24, 1), (1, 1e40), (1e-200, 1e200)])


def rate_and_bits(low, high):
    return Space({"rate": Real(low, high, log=True), "on": Binary(3)})


@WIDE
def test_close_values_have_different_codes_in_every_decade(low, high):
    space = Space(Real(low, high, log=True))
    rows = np.linspace(space.lower, space.upper - 1, 500)
    assert len({*Lattice(space).codes(np.vstack([rows, rows + 1e-9]))}) == 1000


@WIDE
def test_a_small_value_is_found(low, high):
    space = rate_and_bits(low, high)
    ga = make("fresh-ga", space, population=16)
    for _ in range(40):
        shares = (ga.ask() - space.lower) / (space.upper - space.lower)
        ga.tell(ga.ask(), abs(shares - [0.13, 0, 0, 0]).sum(axis=1))
    assert ga.best_f < 1e-3


def test_mutations_of_a_small_value_are_small_too():
    space = Space(Real(1e-200, 1, log=True))
    moved = make("fresh-ga", space)._mutated(np.full((200, 1), -300.0), np.random.default_rng(0))
    assert (abs(moved + 300) < 1).any()
    assert ((moved > -450) & (moved < -350)).any()


def test_pickles_and_states_keep_their_codes():
    space = rate_and_bits(1e-24, 1)
    first = pickle.loads(pickle.dumps(make("fresh-ga", space)))
    first.tell(first.ask(), first.ask().sum(axis=1))
    resumed = make("fresh-ga", space)
    resumed.load_state_dict(first.state_dict())
    np.testing.assert_array_equal(resumed.ask(), first.ask())
