"""A mean by the real NCCL times out if a peer's GPU is stuck, and leaves this GPU usable."""

import json
import subprocess
import sys
from pathlib import Path

from sharing import MPIEXEC

PROGRAM = Path(__file__).with_name("common") / "stuck_peer.py"


def test_this_gpu_is_free_before_that_of_the_peer(tmp_path):
    command = [MPIEXEC, "-n", "2", sys.executable, PROGRAM, tmp_path, "8"]
    subprocess.run(command, timeout=90, check=False)  # after a timeout, the job may abort
    found = json.loads((tmp_path / "0.json").read_text())
    assert found["control"] == 0.5
    assert found["error"] in ("CollectiveTimeout", "RankFailed")
    assert found["idle at"] < found["stuck until"]
    assert found["later sum"] == 5
