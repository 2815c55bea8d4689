import platform

import numpy as np
import pytest

from paropt_hpc import __version__
from paropt_hpc.runs import versions


@pytest.mark.parametrize("commit", ["", "2e68fe8"])
def test_a_checkpoint_records_the_commit_only_if_it_is_known(monkeypatch, commit):
    monkeypatch.setattr(versions, "commit", lambda: commit)
    found = versions.installed_versions()
    assert found.pop(versions.COMMIT, None) == (commit or None)
    python = platform.python_version()
    assert found == {"paropt-hpc": __version__, "numpy": np.__version__, "python": python}


def test_an_unknown_commit_differs_from_none():
    assert not versions.commits_differ(["a", "", "a"])
    assert versions.commits_differ(["", "a", "b", "a"])
