"""Recorded times of hundreds of simulated ranks, against the model that chooses an algorithm."""

import json
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
RECORDED = BENCHMARKS / "results" / "scale.json"


@pytest.fixture(scope="module")
def agreement():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(BENCHMARKS)
        from scale import agreement

        yield agreement


@pytest.fixture(scope="module")
def recorded():
    return json.loads(RECORDED.read_text())


def test_auto_is_close_to_the_best_algorithm(agreement, recorded):
    assert not agreement.unfinished(recorded["rows"])
    cases = list(agreement.compare(recorded["rows"]))
    assert {case.per_host for case in cases if case.ranks == 1024} == {1, 8, 128}
    assert [case for case in cases if case.ratio > 1.25] == []


def test_the_recorded_choices_are_those_of_the_package(agreement, recorded):
    from scale.bench_scale import name_of

    for row in recorded["rows"]:
        plan = agreement.cluster.Machine(row["link"], row["ranks"], row["per_host"]).plan
        assert name_of(next(one for one in plan if 4 * row["n"] <= one.limit)) == row["chosen"]


def test_no_simulated_time_is_below_its_lower_bound(recorded):
    for row in recorded["rows"]:
        for name, seconds in row["seconds"].items():
            assert seconds >= 0.999 * row["bounds"][name], row


def test_the_model_of_sparse_sums_chooses_a_fast_scheme(agreement, recorded):
    compared = list(agreement.compare_sparse(recorded["sparse"]))
    assert len(compared) >= 16
    near = sum(case.ratio <= 1.1 for case in compared)
    assert near >= 0.9 * len(compared), [case for case in compared if case.ratio > 1.1]
    assert max(case.ratio for case in compared) < 1.3
    assert {case.chosen for case in compared} == {"sparse-allgather", "sparse-split", "dense"}
