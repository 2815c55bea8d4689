"""Skips the tests that need MPI on a machine that has none.

These are the folders that run on all ranks, each test that tries to start ``mpiexec``, and those
with the marker ``needs_mpi``, in which only a child process would miss it.
"""

import os
import shutil
from functools import cache
from importlib.util import find_spec

import pytest
from suite_ranks import launched
from suite_selection import ON_ALL_RANKS, is_below

REASON = "needs MPI: pip install mpich"


@cache
def has_launcher():
    return bool(shutil.which(os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()[0]))


@cache
def has_library():
    try:
        return has_launcher() or launched()[1] > 1 or bool(find_spec("mpi4py.MPI"))
    except (ImportError, RuntimeError):  # a wheel of mpi4py looks for the library here
        return False


class SkippedModule(pytest.Module):
    def collect(self):
        pytest.skip(REASON)


def pytest_pycollect_makemodule(module_path, parent):
    if is_below(module_path, ON_ALL_RANKS, parent.config) and not has_library():
        return SkippedModule.from_parent(parent, path=module_path)
    return None


def skipping_without_launcher():
    is_missing = not has_launcher()  # before a test changes PATH
    try:
        return (yield)
    except FileNotFoundError as error:
        if is_missing and str(error.filename).endswith("mpiexec"):
            pytest.skip(REASON)
        raise


def pytest_itemcollected(item):
    if item.get_closest_marker("needs_mpi") and not has_launcher():
        item.add_marker(pytest.mark.skip(reason=REASON))


pytest_runtest_setup = pytest.hookimpl(wrapper=True)(skipping_without_launcher)
pytest_runtest_call = pytest_runtest_setup
