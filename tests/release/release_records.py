"""Lets the tests of a release record their outcomes as today's do, for `make test-release`.

The options have names of their own, since most releases have an older ``--outcomes``.
"""

import runpy
from pathlib import Path

import pytest

RECORDS = runpy.run_path(str(Path(__file__).parents[1] / "plugins" / "job_records.py"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--release-outcomes", type=Path, metavar="FOLDER", help="as --outcomes")
    parser.addoption("--release-ranks", type=int, metavar="N", help="as --ranks")


def pytest_configure(config: pytest.Config) -> None:
    RECORDS["register"](config, config.option.release_outcomes, config.option.release_ranks)
