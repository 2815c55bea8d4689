"""A kernel is in order on the streams of all its arrays, as the CUDA Array Interface demands."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest

from paropt_hpc.kernels import device
from paropt_hpc.kernels.gpu import module

pytestmark = pytest.mark.sanitized

CALLS = {
    "add": module.add,
    "topk": lambda a, b: module.topk(a, None, 1, a, b),
    "scatter_add": lambda a, b: module.scatter_add(a, a, b, 1.0),
    "decode_indices": lambda a, b: module.decode_indices(a, 100, 1, b),
    "few_bits_encode": lambda a, b: module.few_bits_encode([a], None, a, 4, b),
    "few_bits_combine": lambda a, b: module.few_bits_combine(a, None, a, 4, b),
    "crc32": lambda a, b: module.encode_full_message(a, 8, 1, b),
}


def array_on(stream):
    interface = np.zeros(8, "f4").__array_interface__ | {"stream": stream}
    return SimpleNamespace(__cuda_array_interface__=interface)


@pytest.mark.parametrize("kernel", CALLS)
@pytest.mark.parametrize("other", [7, 8])
def test_only_a_second_stream_costs_waits(monkeypatch, kernel, other):
    module = MagicMock()
    monkeypatch.setattr(device, "cuda_module", lambda: module)
    monkeypatch.setattr(device, "workspace", lambda *_: 0)
    CALLS[kernel](*(array_on(stream) for stream in (7, other)))
    names = (kernel, "synchronize")
    calls = [(name, args[-1]) for name, args, _ in module.method_calls if name in names]
    expected = [("synchronize", 8), (kernel, 7), ("synchronize", 7)]
    assert calls == (expected if other == 8 else [(kernel, 7)])
