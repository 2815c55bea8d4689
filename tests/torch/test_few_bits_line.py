"""The line of ``bits="auto"`` is short, and names at most one other option."""

import itertools

from paropt_hpc.exchange.choose_bits import MUON_STEPS, STEPS, Costs
from paropt_hpc.torch.compression.auto_bits import explanation


def line(mbit, nodes=2, steps=STEPS):
    costs = Costs(0.146, 0.09, 0.005, 1.8e6, 4, nodes, mbit * 1e6 / 8, 1e-4, 12, steps=steps)
    return explanation(costs, costs.best(costs.harmless()))


def test_on_any_link():
    for case in itertools.product(range(1, 200, 3), (2, 4, 16), (STEPS, MUON_STEPS)):
        assert len(line(*case)) < 250
        assert line(*case).count("would reach") <= 1
        assert "bits=2" not in line(*case)


def test_it_names_what_is_faster():
    assert "one machine alone would be faster; PeriodicSync would reach" in line(10)
    assert "ms; bits=0.25 would reach" in line(10, nodes=16)
    assert "would" not in line(1000)
