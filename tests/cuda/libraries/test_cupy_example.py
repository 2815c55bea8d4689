"""The example in CuPy and Numba, on two nodes of two GPUs."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.cupy

EXAMPLE = Path(__file__).parents[3] / "examples" / "cupy_training.py"
# A machine's own numba-cuda may need this function, which NumPy 2.5 has removed.
WITH_ROW_STACK = (
    "import numpy, runpy; numpy.row_stack = numpy.vstack; "
    f"found = runpy.run_path({str(EXAMPLE)!r}, run_name='__main__'); "
    "print(f\"nodes: {found['Averager'](found['comm']).comm.shape.nodes}\")"
)


@pytest.mark.slow
@pytest.mark.parametrize("nccl", ["0", "1"])
def test_it_trains_to_the_loss_of_the_cpu(launch, nccl):
    done = launch("-m", "mpi4py", "-c", WITH_ROW_STACK, ranks=4, nodes=2, env={"PAROPT_NCCL": nccl})
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    losses = re.findall(r"(\S+): loss (\S+) on GPUs, (\S+) on CPUs", done.stdout)
    assert [name for name, _, _ in losses] == ["Top-k", "gossip"]
    for _, on_gpus, on_cpus in losses:
        assert float(on_gpus) == pytest.approx(float(on_cpus), rel=0.005)
        assert float(on_gpus) < 0.5  # guessing gives 2.3
    assert re.findall(r"nodes: (\d)", done.stdout) == ["2"] * 4  # one would compress nothing
