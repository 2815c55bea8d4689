"""Chooses the tests for a plain ``pytest``."""

from importlib.util import find_spec
from pathlib import Path

import pytest
from suite_ranks import launched

QUICK = "not medium and not slow"
# All ranks of one job run these together. Any other test starts its own ranks, if it needs some.
ON_ALL_RANKS = "tests/mpi", "tests/torch/ranks", "tests/cuda/libraries/ranks", "tests/with_jax"
ON_ALL_RANKS += ("tests/gpu/ranks",)
HINT = pytest.StashKey[str]()


def is_below(path, folders, config):
    return any(path.is_relative_to(config.rootpath / folder) for folder in folders)


def named_paths(config):
    """Return the paths of the command line; none if it asks for the whole suite."""
    if config.args_source == config.ArgsSource.TESTPATHS:
        return []
    paths = [Path(argument.partition("::")[0]).resolve() for argument in config.args]
    return [] if paths in ([config.rootpath], [config.rootpath / "tests"]) else paths


def choose_paths(config, paths):
    is_job = launched()[1] > 1
    if not paths:
        folders = ON_ALL_RANKS[:1] if is_job else config.getini("testpaths")
        config.args = [str(config.rootpath / folder) for folder in folders] or config.args
    others = [path for path in paths if not is_below(path, ON_ALL_RANKS, config)]
    if is_job and others:
        raise pytest.UsageError(
            f"{others[0]} has tests that start their own ranks, so run it without a launcher; "
            f"under mpiexec, name tests in {', '.join(ON_ALL_RANKS)}"
        )
    if is_job or len(others) < len(paths):
        config.option.with_mpi = True  # pytest-mpi would skip the tests, and report success


def choose_markers(config, paths):
    """Without ``-m``, a folder stands for its quick tests, and a file for all but its slow ones."""
    has_option = any(str(word).startswith("-m") for word in config.invocation_params.args)
    if has_option or config.option.markexpr or all("::" in one for one in config.args):
        return
    if paths and all(path.is_file() for path in paths):
        config.option.markexpr = "not slow"
    else:
        config.option.markexpr = QUICK
    config.stash[HINT] = f'this was -m "{config.option.markexpr}"; -m "" adds the longer tests'


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if not config.option.help:
        paths = named_paths(config)
        choose_paths(config, paths)
        choose_markers(config, paths)


def pytest_runtest_setup(item):
    if item.get_closest_marker("torch") and not find_spec("torch"):
        pytest.skip("needs PyTorch: pip install torch expecttest")


def pytest_terminal_summary(terminalreporter, config):
    if HINT in config.stash and terminalreporter.stats.get("deselected"):
        terminalreporter.line(config.stash[HINT])
