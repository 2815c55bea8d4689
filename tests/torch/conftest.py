import os
import subprocess
import sys

import pytest


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.torch)


@pytest.fixture
def start(tmp_path):
    """Return a function that writes a script, runs it, and returns the completed process."""

    def started(script, ranks=0, launcher=(), environment=None, arguments=(), timeout=120):
        path = tmp_path / "train.py"
        path.write_text(script)
        if ranks:
            launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", str(ranks)]
        return subprocess.run(
            [*launcher, sys.executable, path, *arguments],
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            # Buffered, so that the lines of two ranks are not mixed.
            env=os.environ | {"PYTHONUNBUFFERED": ""} | (environment or {}),
        )

    return started
