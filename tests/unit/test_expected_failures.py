"""The plugin of `make test-release` lets a suite on ranks lack slow tests, and hides no failure."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.medium

PLUGINS = Path(__file__).parents[1] / "release"
# The option alone: pytest-mpi would start MPI.
CONFTEST = 'def pytest_addoption(parser): parser.addoption("--with-mpi", action="store_true")'


@pytest.mark.parametrize(
    ("options", "status"),
    [
        (["--with-mpi", "-m", "slow"], pytest.ExitCode.OK),
        (["--with-mpi"], pytest.ExitCode.TESTS_FAILED),
        (["--with-mpi", "--ignore=test_quick.py"], pytest.ExitCode.NO_TESTS_COLLECTED),
        (["-m", "slow"], pytest.ExitCode.NO_TESTS_COLLECTED),
    ],
)
def test_only_a_suite_on_ranks_may_have_all_its_tests_deselected(tmp_path, options, status):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_quick.py").write_text("def test_fails(): assert False")
    environment = os.environ | {"PYTHONPATH": str(PLUGINS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "expected_failures", *options]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False)
    assert done.returncode == status, done.stdout
