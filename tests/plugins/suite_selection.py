"""Chooses the tests for a plain ``pytest``, and those that repeat on further numbers of ranks."""

from importlib.util import find_spec
from pathlib import Path

import pytest
from suite_grids import FILLS_A_PAIR
from suite_ranks import launched

QUICK = "not medium and not slow"
# All ranks of one job run these together. Any other test starts its own ranks, if it needs some.
ON_ALL_RANKS = "tests/mpi", "tests/torch/ranks", "tests/cuda/libraries/ranks", "tests/with_jax"
HINT = pytest.StashKey[str]()


def pytest_addoption(parser):
    parser.addoption(
        "--repeat",
        type=str.split,
        metavar="PATHS",
        help="run only the tests that need just this many ranks, and those below these paths",
    )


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


def pytest_ignore_collect(collection_path, config):
    """Spare the import of a file of which --repeat would take nothing."""
    repeated = config.getoption("repeat")
    if repeated is None or not collection_path.match("test_*.py"):
        return None
    is_repeated = is_below(collection_path, [one.partition("::")[0] for one in repeated], config)
    needs_this_size = f"min_size={launched()[1]})" in collection_path.read_text("utf-8")
    return None if is_repeated or needs_this_size else True


def pytest_collection_modifyitems(config, items):
    if (repeated := config.getoption("repeat")) is None:
        return
    size = launched()[1]

    def is_wanted(item):
        least = max((one.kwargs.get("min_size", 1) for one in item.iter_markers("mpi")), default=1)
        is_repeated = item.nodeid.startswith(tuple(repeated)) and FILLS_A_PAIR not in item.stash
        return least == size > 2 or (is_repeated and least <= size)

    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)


def pytest_runtest_setup(item):
    if item.get_closest_marker("torch") and not find_spec("torch"):
        pytest.skip("needs PyTorch: pip install torch expecttest")


def pytest_terminal_summary(terminalreporter, config):
    if HINT in config.stash and terminalreporter.stats.get("deselected"):
        terminalreporter.line(config.stash[HINT])
