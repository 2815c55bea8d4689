"""PyTorch's own tests of a backend: paropt passes all that gloo passes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

RANKS = Path(__file__).with_name("upstream.py")
# From the best to the worst: the worst rank decides the outcome of a test.
OUTCOMES = ("skip", "pass", "begun", "fail")


def run(ranks, folder):
    """Run the tests on this number of ranks; return the outcome of each, and the reason."""
    ended = {}
    while True:
        kinds = {test: kind for test, (kind, _) in ended.items()}
        (folder / "ended.json").write_text(json.dumps(kinds))
        launcher = [os.environ.get("PAROPT_MPIEXEC", "mpiexec"), "-n", ranks, sys.executable]
        done = subprocess.run(
            [*launcher, RANKS, folder], capture_output=True, text=True, check=False
        )
        new = {}
        for lines in folder.glob("*.jsonl"):
            found = {
                test: ending for test, *ending in map(json.loads, lines.read_text().splitlines())
            }
            lines.unlink()
            for test, ending in found.items():
                worst = max(new.get(test, ending), ending, key=lambda e: OUTCOMES.index(e[0]))
                new[test] = worst
        ended |= new
        if done.returncode == 0:
            return ended
        assert new, done.stderr  # the ranks did not even start


@pytest.mark.medium
@pytest.mark.timeout(600)
@pytest.mark.parametrize("ranks", os.environ.get("NP", "4").split())
@pytest.mark.slow
def test_paropt_passes_what_gloo_passes(ranks, tmp_path):
    ended = run(ranks, tmp_path)
    ours = {test.split()[1]: end for test, end in ended.items() if test.startswith("paropt")}
    passed = [name for name, (kind, _) in ours.items() if kind == "pass"]
    print(f"{ranks} ranks: {len(passed)} tests pass")
    faults = {
        name: end
        for name, end in ours.items()
        if name not in passed and ended[f"gloo {name}"][0] == "pass"
    }
    assert len(passed) >= 80
    assert not faults, "\n\n".join(f"{name}: {kind} {why}" for name, (kind, why) in faults.items())
