"""The shapes of a model's parameters, which an exchange below 2 bits is told."""

from types import SimpleNamespace

import numpy as np

from paropt_hpc.train import MLP
from paropt_hpc.train.build import shapes_of


def test_a_network_shows_its_matrices():
    model = MLP(12, [16], 3)
    assert shapes_of(model, model.init(0)) == [(12, 16), (16,), (16, 3), (3,)]


def test_frozen_tied_and_hidden_parameters_leave_each_entry_in_one_shape():
    params = np.zeros(40, np.float32)
    matrix, transposed = params[4:16].reshape(3, 4), params[20:30].reshape(2, 5).T
    named = {"last": transposed, "frozen": np.zeros((7, 7)), "one": matrix, "tied": matrix}
    model = SimpleNamespace(named=lambda _: named)
    assert shapes_of(model, params) == [(4,), (3, 4), (4,), (2, 5), (10,)]
