"""What the bases of the mixers do for a new rule."""

import numpy as np

from paropt_hpc.gossip.mixer import MixerWrapper, WithMomentum


def test_the_velocity_is_saved_loaded_and_cleared_through_another_mixer():
    mixer = MixerWrapper(WithMomentum(0.9, x := np.ones(3, "f4")))
    mixer.load_state_dict({"mixing_velocity": np.arange(1, 4)})
    assert mixer.state_dict()["mixing_velocity"].tolist() == [1, 2, 3]
    mixer.restart(x)
    assert mixer.state_dict()["mixing_velocity"].tolist() == [0, 0, 0]


def test_without_momentum_there_is_no_state():
    assert WithMomentum(0.0, np.ones(3)).state_dict() == {}
