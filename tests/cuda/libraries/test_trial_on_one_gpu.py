"""The manual's trial on one GPU runs as it is written."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import software_gpu

pytestmark = pytest.mark.cupy

MANUAL = Path(__file__).parents[3] / "docs" / "gpu.md"
# PyTorch cannot load beside the GPUs in software, and long arrays take minutes there.
SHORT_PAROPT = f"""#!{sys.executable}
import sys
sys.modules["torch"] = None
from paropt_hpc import cli
from paropt_hpc.cluster import selftest
selftest.SIZES = 0, 1000
cli.main()
"""


@pytest.mark.parametrize(
    "program", ["cupy_loop.py", pytest.param("selftest", marks=pytest.mark.slow)]
)
def test_two_ranks_share_a_gpu_without_and_with_nccl(tmp_path, program):
    manual, blocks = MANUAL.read_text(encoding="utf-8"), re.compile(r"```\w+\n(.*?)```", re.DOTALL)
    source, console = (blocks.findall(text)[0] for text in manual.split("### A trial on one GPU"))
    (tmp_path / "cupy_loop.py").write_text(source, encoding="utf-8")
    commands = [line[2:] for line in console.splitlines() if program in line or "export" in line]
    script = "\n".join(commands).replace("mpiexec", os.environ.get("PAROPT_MPIEXEC", "mpiexec"))
    folders = str(tmp_path), str(Path(sys.executable).parent), os.environ["PATH"]
    variables = os.environ | {"COLUMNS": "200", "PATH": os.pathsep.join(folders)}
    if software_gpu.IS_ACTIVE:
        (tmp_path / "paropt").write_text(SHORT_PAROPT, encoding="utf-8")
        (tmp_path / "paropt").chmod(0o755)
        variables["EMULATED_GPUS"] = "1"
    done = subprocess.run(
        ["sh", "-ec", script], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    if program == "selftest":
        assert done.stdout.count("GPUs: 4-bit gossip") == 2
        assert "not checked" not in done.stderr
    else:
        without, with_nccl = map(float, re.findall(r"loss: (\S+)", done.stdout))
        assert 0.01 < without == with_nccl < 0.015  # the noise of a batch gives 0.01
