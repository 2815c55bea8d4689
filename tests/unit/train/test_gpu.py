"""Settings that ask for a GPU. The runs themselves are in tests/cuda/libraries."""

import pytest
from pydantic import ValidationError

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device
from paropt_hpc.train import (
    Config,
    Trainer,
)


def test_a_missing_gpu_is_a_one_line_error(monkeypatch):
    monkeypatch.setattr(device, "cuda_module", lambda: None)
    config = Config.model_validate({"train": {"device": "gpu"}})
    with pytest.raises(ConfigError) as caught:
        Trainer(config, SerialCommunicator())
    assert str(caught.value).startswith("train.device = 'gpu': the CUDA kernels were not built")
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({"exchange": {"algorithm": "nccl"}}, "needs train.device = 'gpu'"),
        (
            {"train": {"device": "gpu"}, "exchange": {"algorithm": "nccl", "dtype": "bfloat16"}},
            "'nccl' sums 32 and 64 bits",
        ),
    ],
)
def test_unsuitable_settings_are_refused(sections, text):
    with pytest.raises(ValidationError, match=text):
        Config.model_validate(sections)
