"""With --outcomes, records the time of each test file for tests/file_times.py."""

import os
import time
import uuid

import pytest
from suite_ranks import launched


def cpu_seconds():
    """Return those of this process, and of the children that it has waited for."""
    used = os.times()
    return time.process_time() + used.children_user + used.children_system


class TimeLog:
    """Writes a line for each case, in the process that runs it."""

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self.file = (folder / f"{uuid.uuid4()}.times").open("w", buffering=1, encoding="utf-8")
        self.ranks = launched()[1]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        begun = time.perf_counter()
        used = cpu_seconds()
        result = yield
        share = (time.perf_counter() - begun) / self.ranks  # the lines of all ranks are added up
        self.file.write(f"{item.nodeid}\t{share:.4f}\t{cpu_seconds() - used:.4f}\n")
        return result

    def pytest_unconfigure(self):
        self.file.close()


def pytest_configure(config):
    if folder := config.getoption("outcomes"):
        config.pluginmanager.register(TimeLog(folder))
