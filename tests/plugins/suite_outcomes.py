"""Records what has become of each case, and lets no test skip for a missing tool unnoticed."""

import functools
import os
import re
import subprocess
import uuid
from pathlib import Path

import job_records
import pytest

# Begins the reason of a skip that no installation can avoid. With --strict-skips any other fails: a
# tool or a library is missing, and the run would pass without having checked. It marks the reason
# and not the test, which may also skip for a missing tool.
MARKER = "expected: "
# Reasons that the package or pytest-mpi words, and those that only some machines may give.
EXPECTED_SKIPS = [
    r"no GPU can be used here",
    r"Test requires \d+ MPI processes",
    *([] if Path(__file__).parents[2].joinpath(".git").exists() else [r"git is not installed"]),
    *([] if os.geteuid() == 0 else [r"needs root"]),
]
# These are expected too where namespaces are refused, as they are to root in a container.
NEED_NAMESPACES = r"needs root.* namespaces|cannot be mounted"
# What the tests do, but inside a namespace, so that nothing remains. A missing `ip` is no refusal.
TRIAL = "mount -t tmpfs none /run && if command -v ip; then ip netns add trial; fi"


@functools.cache
def namespaces_are_refused():
    command = ["sh", "-c", f"unshare --mount --net sh -c '{TRIAL}'"]
    return subprocess.run(command, capture_output=True, check=False).returncode != 0


def is_expected(reason):
    if reason.startswith(MARKER) or any(re.search(pattern, reason) for pattern in EXPECTED_SKIPS):
        return True
    return bool(re.search(NEED_NAMESPACES, reason)) and namespaces_are_refused()


def pytest_addoption(parser):
    parser.addoption(
        "--strict-skips", action="store_true", help="fail a test that skips for a missing tool"
    )
    parser.addoption(
        "--outcomes", type=Path, metavar="FOLDER", help="record the outcomes for tests/total.py"
    )
    parser.addoption("--ranks", type=int, metavar="N", help="fail unless the MPI job has N ranks")
    parser.addoption("--may-be-empty", action="store_true", help="pass if no test is selected")


def pytest_configure(config):
    job_records.register(config, config.getoption("outcomes"), config.getoption("ranks"))


def pytest_sessionfinish(session):
    is_empty = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    if is_empty and session.config.getoption("may_be_empty"):
        session.exitstatus = pytest.ExitCode.OK


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Record the markers by which tests/census.py knows where a case should run."""
    if folder := config.getoption("outcomes"):
        for marker in "slow", "torch":
            names = [item.nodeid for item in items if item.get_closest_marker(marker)]
            (folder / f"{uuid.uuid4()}.{marker}").write_text("\n".join(names), "utf-8")


def fail_unexpected_skip(report, config):
    if config.getoption("strict_skips") and report.skipped and not hasattr(report, "wasxfail"):
        reason = job_records.reason_of(report)
        if not is_expected(reason):
            report.outcome, report.longrepr = "failed", f"unexpected skip: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return fail_unexpected_skip((yield), collector.config)
