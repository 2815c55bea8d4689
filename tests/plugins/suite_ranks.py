"""Runs pytest on all ranks of a job: one report, each failure at once, and no waiting after it."""

import io
import os
import sys
import threading
from contextlib import suppress

import pytest

GRACE_SECONDS = 20  # from a failure until all ranks must have left its test


def launched():
    """Return the rank and the size that a launcher has given this process.

    This starts MPI only for a job on ranks whose launcher has set none of the usual variables.
    """
    for rank, size in (
        ("PMI_RANK", "PMI_SIZE"),
        ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
        ("PMIX_RANK", "SLURM_STEP_NUM_TASKS"),
    ):
        if rank in os.environ and size in os.environ:
            return int(os.environ[rank]), int(os.environ[size])
    if {"--with-mpi", "--marked=ranks"} & {*sys.argv}:
        with suppress(ImportError, RuntimeError):  # without a library, the tests skip
            from mpi4py.MPI import COMM_WORLD

            return COMM_WORLD.rank, COMM_WORLD.size
    return 0, 1


class Lockstep:
    """Lets no rank begin a test before all have left the last one.

    A rank that fails skips the rest of the test's collectives. The others then wait for it, or
    would take its calls of the next test for those. So the job ends if they do not follow.
    """

    def __init__(self, rank):
        self.rank = rank
        self.stderr = os.dup(2)  # pytest redirects the original during a test
        self.comm = None
        self.deadline = None

    def say(self, text):
        os.write(self.stderr, f"\n{text}\n".encode(errors="replace"))

    def abort(self, test):
        self.say(
            f"FAILED {test} on rank {self.rank}; other ranks still wait in it, so the job ends"
        )
        os._exit(1)

    def pytest_collectreport(self, report):
        if report.failed:
            self.say(f"rank {self.rank} has failed in {report.nodeid}:\n{report.longreprtext}")

    def pytest_collection_finish(self):
        if mpi := sys.modules.get("mpi4py.MPI"):
            self.comm = mpi.COMM_WORLD.Dup()

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report):
        self.pytest_collectreport(report)
        if report.failed and not self.deadline:
            self.deadline = threading.Timer(GRACE_SECONDS, self.abort, [report.nodeid])
            self.deadline.start()

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_protocol(self, item):
        result = yield
        if self.comm:
            outcomes = self.comm.allgather((bool(self.deadline), item.session.shouldfail))
            failed = [rank for rank, (has_failed, _) in enumerate(outcomes) if has_failed]
            if failed and not self.deadline:
                self.fail_too(item, failed)
            item.session.shouldfail = next((stop for _, stop in outcomes if stop), False)
        if self.deadline:
            self.deadline.cancel()
            self.deadline = None
        return result

    def fail_too(self, item, ranks):
        """Keep rank 0's summary from calling a test passed that has failed elsewhere."""
        stats = item.config.pluginmanager.get_plugin("terminalreporter").stats
        for report in stats.get("passed", [])[-1:]:
            if report.nodeid == item.nodeid:
                report.outcome = "failed"
                report.longrepr = f"it has failed on the ranks {ranks}; see above"
                stats.setdefault("failed", []).append(stats["passed"].pop())
        item.session.testsfailed += 1


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config):
    if launched()[1] > 1:
        # A rank that waits inside MPI runs no signal handler.
        config.option.timeout_method = "thread"


@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    rank, size = launched()
    if size > 1:
        config.pluginmanager.register(Lockstep(rank))
    if rank > 0:
        config.get_terminal_writer()._file = io.StringIO()
