"""Which version and commit of the package runs, for people, checkpoints and other ranks."""

import platform
from collections.abc import Sequence

import numpy as np

from paropt_hpc import __version__
from paropt_hpc._util.commit import commit, with_commit

COMMIT = "the commit of paropt-hpc"
"""The key of the commit among `installed_versions`, which also names it in messages."""


def version_text() -> str:
    """Return the version, and the commit if it is known: ``0.4.0 (commit 2e68fe8)``."""
    return with_commit(__version__)


def installed_versions() -> dict[str, str]:
    """Return the versions that a checkpoint records."""
    own = {"paropt-hpc": __version__} | ({COMMIT: commit()} if commit() else {})
    return own | {"numpy": np.__version__, "python": platform.python_version()}


def commits_differ(commits: Sequence[str]) -> bool:
    """Return whether known commits differ; a copy of the source without git knows none."""
    return len(set(filter(None, commits))) > 1
