"""The programs for compute-sanitizer also run without it, as where it refuses the GPU."""

import pytest
from kernel_families import FAMILIES


# test_torch_kernels.py has the family that needs PyTorch.
@pytest.mark.parametrize("name", [name for name in FAMILIES if name != "low-rank"])
def test_each_family_gives_the_bits_of_the_cpu(name):
    FAMILIES[name]()
