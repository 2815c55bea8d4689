"""Removes the banners of other plugins, and shortens a stage of `make test` to one row of dots."""

import pytest

CASES_PER_DOT = 100


class FewDots:
    def __init__(self):
        self.passed = 0

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self, report):
        category, letter, word = yield
        if category == "passed":
            self.passed += 1
            letter = "." if self.passed % CASES_PER_DOT == 1 else ""
        return category, "" if report.skipped else letter, word


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if config.getoption("outcomes"):
        config.pluginmanager.register(FewDots())


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session):
    if session.config.getoption("outcomes"):
        session.config.pluginmanager.set_blocked("terminaldistreporter")  # "bringing up nodes"


def pytest_sessionfinish(session):
    """pytest-mpi has done its work, and has no option to leave out its "MPI Information"."""
    manager = session.config.pluginmanager
    for plugin in manager.get_plugins():
        if type(plugin).__module__ == "pytest_mpi":
            manager.unregister(plugin)
