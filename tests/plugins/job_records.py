"""What one job records for tests/total.py, and the check of its number of ranks."""

import uuid
from pathlib import Path

import pytest


def reason_of(skip):
    return " ".join(skip.longrepr[2].removeprefix("Skipped: ").split())


def outcome_of(report):
    if not report.skipped:
        return report.outcome
    if hasattr(report, "wasxfail"):
        return "xfailed"
    # Unlike a missing GPU, that is no excuse for a function that never runs.
    return "for other ranks" if "MPI processes" in report.longrepr[2] else "skipped"


class OutcomeLog:
    """Writes each change of a case's outcome at once, so that a crash leaves the case's name."""

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self.path = folder / f"{uuid.uuid4()}.tsv"
        self.file = self.path.open("w", buffering=1, encoding="utf-8")
        self.has_selection = False

    def note_selection(self, cases):
        if not self.has_selection:  # each worker reports it, also one that replaces another
            self.file.write("".join(f"{case}\tnot run\n" for case in cases))
        self.has_selection = True

    def pytest_collection_finish(self, session):
        self.note_selection(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids):
        self.note_selection(ids)

    def pytest_runtest_logstart(self, nodeid):
        self.file.write(f"{nodeid}\tunfinished\n")

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self.file.write(f"{report.nodeid}\t{outcome_of(report)}\n")
        if report.skipped and not hasattr(report, "wasxfail"):
            with self.path.with_suffix(".skips").open("a", encoding="utf-8") as file:
                file.write(f"{report.nodeid}\t{reason_of(report)}\n")

    pytest_collectreport = pytest_runtest_logreport

    def pytest_unconfigure(self):
        self.file.close()
        self.path.with_suffix(".ended").touch()  # tests/runner counts these


class SizeCheck:
    """Fails a job with another number of ranks, such as the lone ones of another MPI's launcher."""

    def __init__(self, expected):
        self.expected = expected

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_finish(self):
        from mpi4py.MPI import COMM_WORLD

        if COMM_WORLD.size != self.expected:
            raise pytest.UsageError(
                f"MPI reports {COMM_WORLD.size} rank(s), but the job should have {self.expected}; "
                "use the mpiexec of the MPI library that mpi4py loads"
            )


def register(config, folder: Path | None, ranks: int | None):
    """Add the plugins whose arguments are given."""
    # The workers of pytest-xdist report to the process that has started them.
    if folder and not hasattr(config, "workerinput"):
        config.pluginmanager.register(OutcomeLog(folder))
    if ranks:
        config.pluginmanager.register(SizeCheck(ranks))
