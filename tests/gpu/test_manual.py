"""The manual's programs for PyTorch train on a GPU."""

import pytest
from gpu_manual import PROGRAMS, final_loss


@pytest.mark.parametrize("name", PROGRAMS)
def test_it_trains(name, tmp_path):
    assert final_loss(name, tmp_path, PAROPT_NCCL="allreduce") < 0.001  # it begins above 4
