"""The pytest plugin that runs a release's examples and manual on today's package.

It works in the release's folder, whose own tests start those programs.
"""

import sys
import tomllib
from pathlib import Path
from types import ModuleType

import pytest

HERE = Path(__file__).parent
BROKEN = tomllib.loads((HERE / "broken_on_purpose.toml").read_text(encoding="utf-8"))
#: Files with tests of other things too, and a word in the names of those that run a program.
PARTLY = {"tests/unit/accel/test_main.py": ("the_example", "the_embedding")}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items[:] = [item for item in items if runs_a_program(item)]
    for item in items:
        if step := BROKEN.get(item.nodeid):
            item.add_marker(pytest.mark.xfail(reason=step, strict=True))


def runs_a_program(item: pytest.Item) -> bool:
    words = PARTLY.get(item.nodeid.partition("::")[0], ("",))
    return any(word in item.name for word in words)


@pytest.fixture(autouse=True)
def _any_output_of_a_tutorial(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch):
    """Its commands must succeed, but figures and wording are those of the release."""
    if request.node.name.startswith("test_a_tutorial_prints"):
        monkeypatch.setattr(sys.modules["tutorials"], "matches", lambda *_: True)


@pytest.fixture(autouse=True)
def _private_import_of_a_test(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch):
    """The tests of the simulators start their examples by a function that is private."""
    if isinstance(getattr(request.module, "optimise", None), ModuleType):
        monkeypatch.setattr(request.module, "optimise", request.module.optimise.optimise)
