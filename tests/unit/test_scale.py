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
    return agreement


@pytest.fixture(scope="module")
def times():
    rows = json.loads(RECORDED.read_text())["rows"]
    keys = ("link", "ranks", "per_host", "n", "scheme")
    return {tuple(row[key] for key in keys): row for row in rows if row["seconds"]}


def check(compared):
    """Expect 90 % of the choices within 10 % of the fastest, and all within 30 %."""
    assert len(compared) >= 16
    near = sum(case.ratio <= 1.1 for case in compared)
    assert near >= 0.9 * len(compared), [case for case in compared if case.ratio > 1.1]
    assert max(case.ratio for case in compared) < 1.3


def test_the_model_chooses_a_fast_algorithm(agreement, times):
    check(list(agreement.compare(times)))


def test_the_model_of_sparse_sums_chooses_a_fast_scheme(agreement, times):
    compared = list(agreement.compare_sparse(times))
    check(compared)
    assert {case.chosen for case in compared} == {"sparse-allgather", "sparse-split", "dense"}


def test_the_model_chooses_every_algorithm_somewhere(agreement, times):
    # A model that always gives the same answer would be useless.
    chosen = {case.chosen for case in agreement.compare(times)}
    assert chosen == {"ring", "recursive-doubling", "hierarchical"}
