"""The option --share of tests/conftest.py loses no case."""

import runpy
from pathlib import Path
from unittest.mock import Mock

import pytest

CONFTEST = runpy.run_path(str(Path(__file__).parents[1] / "conftest.py"))


def cases(count, ranks=1):
    marks = [pytest.mark.mpi(min_size=ranks)]
    methods = {"iter_markers": lambda name: marks, "get_closest_marker": lambda name: None}
    return [Mock(nodeid=f"test[{number}]", **methods) for number in range(count)]


def kept(items, share):
    config, items = Mock(getoption=lambda name: CONFTEST["share"](share)), list(items)
    CONFTEST["pytest_collection_modifyitems"](config, items)
    return items


@pytest.mark.parametrize("count", [1, 2, 3, 10])
def test_shares_have_every_case_and_none_is_empty(count):
    items = cases(count)
    shares = [kept(items, f"{number}/3") for number in (1, 2, 3)]
    assert all(shares)
    assert set().union(*shares) == set(items)
    assert sum(map(len, shares)) == max(count, 3)


def test_cases_that_need_many_ranks_are_in_every_share():
    items = cases(4, ranks=4)
    assert kept(items, "1/2") == kept(items, "2/2") == items
