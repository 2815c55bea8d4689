"""What all tests share."""

import gc
import os
from pathlib import Path

import pytest

collect_ignore = ["fixture"]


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
