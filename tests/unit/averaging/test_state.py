"""The saved state of an `Averager`."""

import numpy as np

from paropt_hpc.averaging import state
from paropt_hpc.averaging.arrays.specs import ArraySpec


def test_vacant_leaves_and_held_gradients_add_no_key_and_are_restored():
    outline = state.StateSpec({"[0]": ArraySpec((2,), "float32")}, ["[1]"])
    own = {"nodes": {"leaders": np.arange(2), "unsent": np.ones(2)}}
    held = {"[0]": np.ones(2)}
    saved = state.assembled(
        {"options": "bits=1"}, outline, state.exported(own, tensors=False), held
    )
    assert saved.keys() == {"options", "arrays", "state"}
    assert state.outline(saved) == outline
    np.testing.assert_equal(state.contents(saved), (own, held))
