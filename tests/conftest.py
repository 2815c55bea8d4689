"""What all tests share."""

import argparse
import gc
import os
import re
import uuid
import zlib
from pathlib import Path

import pytest

collect_ignore = ["fixture"]


# Skips that no installation can avoid. With --strict-skips any other fails: a tool or a library is
# missing, and the run would pass without having checked.
EXPECTED_SKIPS = [
    r"no GPU can be used here|(a GPU is here|there is a GPU)$|with an NVIDIA device",
    r"this machine has fewer GPUs than ranks",
    r"this processor has no |have a core for every thread here",
    r"Test requires \d+ MPI processes|needs (two|several) ranks|the example has 4 ranks",
    r"one rank (reduces nothing|may use any number)|with more (workers|ranks)|only for one worker",
    r"new in PyTorch|PyTorch [\d.]+ has no |this version of PyTorch lacks",
    r"NumPy 1 cannot read |this mpi4py is linked to its library",
    r"Open MPI('s mpiexec)? does not ",
    r"this checkout lacks the history",
    *([] if Path(__file__).parents[1].joinpath(".git").exists() else [r"git is not installed"]),
    *([] if os.geteuid() == 0 else [r"needs root"]),
]


def share(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise argparse.ArgumentTypeError(f"must be K/N with 1 <= K <= N, got {text}")
    return number - 1, count


def samples(text: str) -> dict[str, int]:
    return {start: int(count) for start, count in (part.split(":") for part in text.split(","))}


def pytest_addoption(parser):
    parser.addoption(
        "--samples",
        type=samples,
        default=":1",
        metavar="PATH:N,...",
        help="run one in N of the cases below PATH, at least one per file, and those marked gate",
    )
    parser.addoption(
        "--share",
        type=share,
        default="1/1",
        metavar="K/N",
        help="run the K-th of N shares of the cases, and those marked gate",
    )
    parser.addoption(
        "--strict-skips", action="store_true", help="fail a test that skips for a missing tool"
    )
    parser.addoption(
        "--outcomes", type=Path, metavar="FOLDER", help="record the outcomes for tests/total.py"
    )


class OutcomeLog:
    """Writes each change of a case's outcome at once, so that a crash leaves the case's name."""

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self.file = (folder / f"{uuid.uuid4()}.tsv").open("w", buffering=1, encoding="utf-8")

    def pytest_runtest_logstart(self, nodeid):
        self.file.write(f"{nodeid}\tunfinished\n")

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self.file.write(f"{report.nodeid}\t{report.outcome}\n")

    pytest_collectreport = pytest_runtest_logreport

    def pytest_unconfigure(self):
        self.file.close()


def pytest_configure(config):
    # The workers of pytest-xdist report to the process that has started them.
    if (folder := config.getoption("outcomes")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(OutcomeLog(folder))


def is_selected(name: str, config: pytest.Config) -> bool:
    """Decide by the name of a case alone, so that all ranks, machines and commits agree."""
    number = zlib.crc32(name.encode())
    index, count = config.getoption("share")
    return number % count == index and any(
        name.startswith(start) and number // count % one_in == 0
        for start, one_in in config.getoption("samples").items()
    )


def preference(item: pytest.Item) -> tuple[bool, int, int]:
    """Order the cases of a file: first the short ones, and those that take the fewest ranks."""
    ranks = max((mark.kwargs.get("min_size", 1) for mark in item.iter_markers("mpi")), default=1)
    return bool(item.get_closest_marker("slow")), ranks, zlib.crc32(item.nodeid.encode())


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Keep the cases of --share and --samples; a sample has at least one case of each file."""
    others = {
        item
        for item in items
        if not is_selected(item.nodeid, config) and not item.get_closest_marker("gate")
    }
    sampled = tuple(start for start, one_in in config.getoption("samples").items() if one_in > 1)
    files = {item.path for item in items if item not in others}
    for item in sorted((one for one in others if one.nodeid.startswith(sampled)), key=preference):
        if item.path not in files:
            files.add(item.path)
            others.remove(item)
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]


def fail_unexpected_skip(report, config):
    if config.getoption("strict_skips") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not any(re.search(pattern, reason) for pattern in EXPECTED_SKIPS):
            report.outcome, report.longrepr = "failed", f"unexpected skip: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return fail_unexpected_skip((yield), item.config)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report(collector):
    return fail_unexpected_skip((yield), collector.config)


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
    """Shorten the Python processes that medium and slow tests start.

    Collecting garbage among imported modules takes a fifth of their time. Quick tests, and those
    of how a process ends, get Python as it is.
    """
    marked = request.node.get_closest_marker
    with pytest.MonkeyPatch.context() as patch:
        if (marked("medium") or marked("slow")) and not marked("shutdown"):
            patch.setenv("PYTHONPATH", str(Path(__file__).with_name("startup")), prepend=os.pathsep)
        yield
