"""The GPU of a call is that of its arrays. Contexts stay, so this needs new processes."""

from pathlib import Path

import pytest


@pytest.mark.full
@pytest.mark.usefixtures("runtime")
@pytest.mark.parametrize("nccl", ["0", "1"])
def test_no_other_gpu_gets_a_context_and_the_program_ends_quietly(launch, nccl):
    script = Path(__file__).with_name("on_another_gpu.py")
    # mpi4py overwrites sys.path[0], which with a safe path is the folder of software_gpu.
    done = launch("-m", "mpi4py", script, ranks=2, env={"PAROPT_NCCL": nccl, "PYTHONSAFEPATH": ""})
    assert done.returncode == 0, done.stderr
    assert not done.stderr
