"""``paropt_hpc.tuning`` of release 2dad7c3 on several ranks."""

import pytest

import paropt_hpc
from paropt_hpc.metaheuristics import Real, Space


@pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")
def test_successive_halving_gives_the_best_trial_the_largest_budget(comm):
    tuning = paropt_hpc.tuning
    sampler = tuning.SuccessiveHalving(tuning.Halton(Space({"x": Real(0, 1)})), trials=9)
    records = tuning.tune(comm, lambda trial: trial.params["x"] / trial.budget, sampler)
    assert [record.budget for record in records] == [1] * 9 + [3] * 3 + [9]
    assert records[-1].value == min(record.params["x"] for record in records) / 9
