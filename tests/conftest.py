"""What all tests share."""

import argparse
import gc
import os
import random
from collections import defaultdict
from pathlib import Path

import pytest

collect_ignore = ["fixture"]


def share(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise argparse.ArgumentTypeError(f"must be K/N with 1 <= K <= N, got {text}")
    return number - 1, count


def pytest_addoption(parser):
    parser.addoption(
        "--share",
        type=share,
        default="1/1",
        metavar="K/N",
        help="run the K-th of N shares of the cases of each test, and at least one case",
    )


def runs_anywhere(item):
    """Return whether a case can be left to another run, which may have fewer ranks."""
    ranks = max((mark.kwargs.get("min_size", 1) for mark in item.iter_markers("mpi")), default=1)
    return ranks <= 2 and not item.get_closest_marker("skipif")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Keep the cases of --share, the same in every process."""
    index, count = config.getoption("share")
    if count == 1:
        return
    tests, others = defaultdict(list), set()
    for item in filter(runs_anywhere, items):
        tests[item.nodeid.partition("[")[0]].append(item)
    for name, cases in tests.items():
        random.Random(name).shuffle(cases)  # or a share could get one value of a parameter only
        others |= set(cases) - set(cases[index % len(cases) :: count])
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from modules and test items, which live to the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True)
def quick_processes(request):
    """Shorten the Python processes that slow tests start.

    Collecting garbage among imported modules takes a fifth of their time. Quick tests, and those
    of how a process ends, get Python as it is.
    """
    marked = request.node.get_closest_marker
    with pytest.MonkeyPatch.context() as patch:
        if marked("slow") and not marked("shutdown"):
            patch.setenv("PYTHONPATH", str(Path(__file__).with_name("startup")), prepend=os.pathsep)
        yield
