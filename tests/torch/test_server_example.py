"""The example of the parameter server stays close to its plain script."""

import difflib
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"
PLAIN, SERVED = ((EXAMPLES / f"torch_{name}.py").read_text() for name in ("plain", "server"))


def code_lines(script):
    """Leave out the docstring, indentation, and the sleep that imitates a slow machine."""
    lines = map(str.strip, script.split('"""')[2].splitlines())
    return [line for line in lines if line and not line.startswith(("import time", "time.sleep("))]


def test_at_most_six_lines_are_added_removed_or_replaced():
    edits = difflib.SequenceMatcher(None, code_lines(PLAIN), code_lines(SERVED)).get_opcodes()
    assert 0 < sum(max(b - a, d - c) for kind, a, b, c, d in edits if kind != "equal") <= 6


@pytest.mark.slow
def test_it_comes_within_a_point_of_the_plain_script(start):
    runs = start(PLAIN), start(SERVED, ranks=4)
    for done in runs:
        assert done.returncode == 0, done.stderr
        assert "paropt:" not in done.stderr
    plain, served = (float(done.stdout.partition("%")[0]) for done in runs)
    assert served > plain - 1 > 95
