"""What is written for a GPU also runs on the CPU: the manual's programs, and the kernels."""

from contextlib import closing

import numpy as np
import pytest
import torch
from gpu_manual import PROGRAMS, final_loss

from paropt_hpc import Checkpointer
from paropt_hpc.kernels import few_bits, index_codec, message, quantize, reduce, sgd, topk


@pytest.mark.medium
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_of_the_manual_trains(name, tmp_path):
    assert final_loss(name, tmp_path, CUDA_VISIBLE_DEVICES="") < 0.001  # it begins above 4


def all_kernels(convert):
    """Return the results of each public kernel, and the arrays that they have changed."""
    n, k = 1000, 50
    gradient, residual, dense = map(convert, np.random.default_rng(0).standard_normal((3, n), "f4"))
    indices, values, _ = topk.select(gradient, k, residual)
    data = index_codec.encode(indices, n, index_codec.choose(indices, n))
    index_codec.validate(data, n, k)
    reduce.add(dense, gradient)
    reduce.scatter_add(dense, indices, values, scale=2)
    codes = quantize.encode(values, "int8")
    sent = message.encode(indices, codes, n)
    message.decode_add(sent, dense)
    square = convert(np.zeros(few_bits.padded(n), "u2"))
    records = convert(np.zeros(few_bits.nbytes(n, 4), "u1"))
    few_bits.encode([gradient], None, square, 4, out=records)
    few_bits.decode(records, square, 4, 0.5, gradient)
    sgd.step(dense, gradient, rate=0.1)
    decoded = index_codec.decode(data, n, k), quantize.decode(codes.data, "int8", k)
    made = *topk.threshold(dense, 1)[:2], *decoded, *message.decode(sent)[:2]
    return indices, values, data, sent, gradient, residual, dense, square, *made


def test_the_kernels_take_tensors_and_return_tensors():
    for tensor, array in zip(all_kernels(torch.from_numpy), all_kernels(np.copy), strict=True):
        assert tensor.numpy().tobytes() == array.tobytes()


def test_a_parameter_in_bfloat16_is_written_in_place_and_out_is_returned():
    gradient = torch.nn.Parameter(torch.tensor([1, -3, 2], dtype=torch.bfloat16))
    residual, indices = torch.zeros_like(gradient), torch.zeros(1, dtype=torch.uint32)
    found = topk.select(gradient, 1, residual, out=(indices, torch.zeros(1, dtype=torch.bfloat16)))
    assert (indices.tolist(), found.values.tolist(), residual.tolist()) == ([1], [-3], [1, 0, 2])
    out = torch.zeros(3)
    assert quantize.decode(quantize.encode(torch.ones(3), "float16").data, "float16", 3, out) is out


def test_a_wrong_tensor_gets_the_error_of_an_array():
    with pytest.raises(TypeError, match="got int64"):
        reduce.add(torch.zeros(3, dtype=torch.int64), torch.zeros(3))
    with pytest.raises(ValueError, match="must be contiguous"):
        reduce.add(torch.zeros(6)[::2], torch.zeros(3))


def test_a_checkpoint_continues_a_generator_in_place(tmp_path):
    first, second = torch.Generator().manual_seed(1), torch.Generator().manual_seed(2)
    with closing(Checkpointer(tmp_path)) as checkpointer:
        checkpointer.restore({"draws": first})
        torch.rand(3, generator=first)
        checkpointer.save({"draws": first})

    with closing(Checkpointer(tmp_path)) as checkpointer:
        assert checkpointer.restore({"draws": second})["draws"] is second
    assert torch.equal(torch.rand(3, generator=first), torch.rand(3, generator=second))
