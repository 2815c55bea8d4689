"""`compress_gradients` with a model on the GPU, under each backend that the manual names."""

import pytest
from networks import Tokens, made
from replicas import check_training, process_group

pytestmark = pytest.mark.usefixtures("slow_link")


@pytest.mark.parametrize("backend", ["gloo", "cpu:paropt,cuda:nccl"])
def test_each_backend(backend):
    with process_group(backend):
        for bits in 4, 1, "auto":
            check_training(made(Tokens), bits)


def test_nccl_without_our_kernels(monkeypatch):
    monkeypatch.setenv("PAROPT_CUDA_KERNELS", "0")
    with process_group("nccl"):
        for bits in 4, 1:
            check_training(made(Tokens), bits)


def test_the_backend_for_cpu_tensors_works_or_names_nccl():
    with process_group("paropt"):
        try:
            check_training(made(Tokens), 4)
        except Exception as error:
            if isinstance(error, AssertionError) or "nccl" not in str(error).lower():
                raise
