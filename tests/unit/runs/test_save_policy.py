import time

import pytest

from paropt_hpc.runs import SavePolicy


@pytest.fixture
def clock(monkeypatch):
    """A clock that only the test moves."""
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])

    def advance(seconds):
        now[0] += seconds

    return advance


@pytest.mark.parametrize("cost", [0.001, 0.5, 20.0])
def test_saving_takes_its_share_of_a_long_run(clock, cost):
    policy, saves, day = SavePolicy(share=0.01, interval=30), 0, 24 * 3600
    for _ in range(day):
        clock(1)
        if policy.due:
            saves += 1
            with policy.saving():
                clock(cost)
    assert cost * saves <= 0.01 * (day + cost * saves) + cost
    assert saves >= min(day / 31, 0.01 * day / cost) * 0.9  # nearly as many as allowed


def test_not_before_the_interval(clock):
    policy = SavePolicy(interval=30)
    clock(29.9)
    assert not policy.due
    clock(0.2)
    assert policy.due
    with policy.saving():
        pass
    assert not policy.due


@pytest.mark.parametrize(
    ("options", "costs", "waits"),
    [
        # A save is due once the share covers all so far, and another like the last.
        ({"share": 0.125, "interval": 7}, [3, 5, 1, 2], [7, 48 - 10, 104 - 53, 7]),
        ({}, [2, 1, 3], [30, 400 - 32, 30]),
    ],
)
def test_the_times_of_saves_of_unequal_cost(clock, options, costs, waits):
    policy = SavePolicy(**options)
    for cost, wait in zip(costs, waits, strict=True):
        clock(wait - 0.5)
        assert not policy.due
        clock(0.5)
        assert policy.due
        with policy.saving():
            clock(cost)
