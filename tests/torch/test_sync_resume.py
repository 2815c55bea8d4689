"""For drawn optimizers, exchanges and steps: saving changes nothing, and loading is exact."""

import os
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@pytest.mark.slow
def test_a_new_process_continues_to_the_bit(start, tmp_path):
    script = (HERE / "resume_drawn.py").read_text()
    paths = os.pathsep.join(filter(None, [str(HERE.parent / "fake"), os.environ.get("PYTHONPATH")]))
    for phase in ("save", "load"):
        arguments = [phase, str(tmp_path), "0", "63"]
        done = start(
            script, ranks=2, arguments=arguments, environment={"PYTHONPATH": paths}, timeout=280
        )
        assert done.returncode == 0, done.stderr
