"""The pytest plugin of `make test-release`: applies expected_failures.toml to a release's tests."""

import tomllib
from pathlib import Path

import pytest

LISTED = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
KINDS = (
    "private name",
    "wording",
    "corrected wrong result",
    "later release",
    "checkout",
    "addition",
)
BEFORE_0_7 = ("2dad7c3", "9670a7c", "2e68fe8", "b1666b2", "ecbb87e", "c152d2b")


def reasons(config: pytest.Config) -> dict[str, str]:
    """Return the reasons by test, for the release after which the root folder is named."""
    release = config.rootpath.name
    older = LISTED["before-0-8"] if release in (*BEFORE_0_7, "4ca5463") else {}
    older = older | (LISTED["before-0-7"] if release in BEFORE_0_7 else {})
    return LISTED["all"] | older | LISTED.get(release, {})


def pytest_configure(config: pytest.Config) -> None:
    for test, reason in reasons(config).items():
        if not reason.startswith(KINDS):
            raise pytest.UsageError(f"{test} has the reason {reason!r}; begin with one of {KINDS}")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return any(collection_path == config.rootpath / test for test in reasons(config)) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    listed = reasons(config)
    # If a test failed on one rank only, the others would wait for that rank.
    run = not config.getoption("with_mpi")
    for item in items:
        if reason := listed.get(item.nodeid) or listed.get(item.nodeid.partition("[")[0]):
            item.add_marker(pytest.mark.xfail(reason=reason, run=run, strict=item.nodeid in listed))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A suite on ranks may have no slow test. If nothing matches at all, the other suites fail."""
    is_empty = session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED
    has_others = "deselected" in session.config.pluginmanager.getplugin("terminalreporter").stats
    if is_empty and has_others and session.config.getoption("with_mpi"):
        session.exitstatus = pytest.ExitCode.OK
