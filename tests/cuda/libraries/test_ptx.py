"""What nvcc makes of the kernels: wide stores, and loads that do not wait for each other."""

import re
from pathlib import Path

import pytest

from paropt_hpc.kernels import device

# The runtime's build has the PTX as text.
pytestmark = [pytest.mark.usefixtures("runtime"), pytest.mark.cupy]


def bodies(pattern):
    text = Path(device.required().__file__).read_bytes().decode("latin-1")
    entries = (one.partition("\n}")[0] for one in text.split(".entry ")[1:])
    found = [one for one in entries if re.search(pattern, one.partition("(")[0])]
    assert found
    return found


@pytest.mark.parametrize(
    "kernel", ["add_kernel", "divide_kernel", "decode_kernel.*Values", "collect_kernel.*Lb1E"]
)
def test_all_four_vectors_of_a_thread_are_stored_whole(kernel):
    """Top-k's pass stores vectors only with a residual, which `Lb1E` stands for."""
    assert min(body.count("st.global.v4") for body in bodies(r"\d" + kernel)) >= 4


def test_the_encoder_of_few_bits_loads_a_whole_row_before_it_divides():
    for body in bodies(r"few_bits_kernels\d+encode_kernel"):
        runs = [part.count("ld.global") for part in body.split("div.rn.f32")]
        # The gradient of a whole row or of a shorter one, and the squares; then the residual.
        assert [loads for loads in runs if loads] == [8 + 8 + 8, 8]
