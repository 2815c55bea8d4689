"""The CUDA kernels of `Averager`, each against its reference; one rank suffices."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.kernels import (
    _topk_message,
    cuda,
    device,
    few_bits,
    message,
    quantize,
    reference,
    rng,
    topk,
)
from paropt_hpc.kernels.arrays import to_host
from paropt_hpc.kernels.memory import ALL_FLOATS, FLOATS
from paropt_hpc.kernels.reference import few_bits as reference_few_bits

ENTRIES = 4099  # several blocks, and an incomplete row


def check_kernels() -> None:
    """Raise ArithmeticError for the first kernel that differs on the current GPU."""
    dtype: Any
    for dtype in FLOATS:
        pieces = [_drawn(i, one)[: ENTRIES // 4 + i] for i, one in enumerate(ALL_FLOATS)]
        vector = np.zeros(sum(map(len, pieces)), dtype)
        _compare("pack", pieces, vector)
        _compare("unpack", vector / 3, pieces)
        _check_gossip(dtype)
        _check_messages(dtype)
    for dtype in ALL_FLOATS:
        _compare("pack", pieces := np.split(_drawn(0, dtype), [9]), np.zeros(ENTRIES, dtype))
        _compare("unpack", _drawn(1, dtype), pieces)
        _check_sum(dtype)
    for bits in 2, 3, 4, 8:
        residual, square = np.zeros((2, few_bits.padded(ENTRIES)), np.uint16)
        sent, gradient = np.zeros((2, few_bits.nbytes(ENTRIES, bits)), np.uint8), _drawn(bits)
        for row in sent:  # only the second step has a running square
            _compare("few_bits_encode", [gradient], residual, square, bits, row)
            _compare("few_bits_decode", row, square, bits, 0.1, [gradient.copy()])
        _compare("few_bits_combine", sent.ravel(), residual, square, bits, sent[0].copy())


def check_top_k_message() -> None:
    """Do the same for the messages of Top-k with `bits`, which need CuPy."""
    for dtype in FLOATS:
        rule, results = _topk_message.Rule(0.04, 1.5, quantize.resolve("two_bit"), 1), []
        for xp in device.cupy(), np:
            gradient, residual = (xp.asarray(_drawn(seed, dtype)) for seed in range(2))
            data, _ = _topk_message.encode(gradient, residual, rule, topk.Hint())
            _topk_message.decode_add(data, gradient, 0.5)
            results.append([*map(to_host, (data, gradient, residual))])
        _expect("a message of Top-k with bits", *results)


def _check_sum(dtype: Any) -> None:
    """Check the mean of three ranks' parts, which all dtypes represent exactly."""
    n = ENTRIES // 3
    terms = (3 * (_drawn(0)[: 3 * n] // 1)).astype(dtype)
    memory, expected = device.as_device(terms), terms.astype(float).reshape(3, n).mean(axis=0)
    own, rows = (device.view(memory[at:]).pointer for at in (0, n))
    device.required().sum_rows(dtype.char, own, n, rows, (n * dtype.itemsize, 3, 0, 1, 1), 3, 0)
    _expect("sum_rows", [device.as_host(memory[:n])], [expected.astype(dtype)])


def _check_gossip(dtype: Any) -> None:
    params, velocity, own, copy = (_drawn(seed, dtype) for seed in range(4))
    _compare("weighted_sum", params, own, 0.4, [copy, velocity], [0.1, 0.5])
    _compare("gossip_extrapolate", params, velocity, 0.9)
    for bits in 0, 2, 3, 4, 8:
        sent, counts = np.zeros(few_bits.nbytes(ENTRIES, bits or 2), np.uint8), np.zeros(2, "i8")
        _compare("gossip_publish", params, own, 0.7, bits, sent, velocity, 0.9, counts)
        _compare(
            "gossip_pull", params, own, bits, [(copy, sent if bits else None, 0.3)], velocity, 0.5
        )
    params[::7] = np.inf
    _compare("keep_finite", params)


def _check_messages(dtype: Any) -> None:
    gradient = _drawn(0, dtype)
    indices, values, _ = topk.threshold(gradient, 1.5)
    on_gpu: Any = device.as_device(gradient)
    found = topk.threshold(on_gpu, 1.5)
    _expect("threshold", [*map(device.as_host, found[:2])], [indices, values])
    kinds: list[tuple[Any, Any]] = [(values, found.values)]
    for name in ("two_bit", "qsgd4", "int8") if dtype == np.float32 else ():
        kinds.append((quantize.encode(values, name), quantize.encode(found.values, name)))
    messages = [message.encode(indices, here, ENTRIES) for here, _ in kinds]
    for (_, there), expected in zip(kinds, messages, strict=True):
        data = message.encode(found.indices, there, ENTRIES)
        got = map(device.as_host, (data, message.decode(data).values))
        _expect("a message", [*got], [expected, message.decode(expected).values])
        _compare("decode_add_message", expected, gradient, 0.5)
    _compare(
        "add_messages", 2 * messages, 2 * [*map(reference.read_header, messages)], gradient, 0.5
    )


def _drawn(seed: int, dtype: Any = np.float32) -> NDArray[Any]:
    return rng.philox(seed, "selftest", ENTRIES).standard_normal(ENTRIES).astype(dtype)


def _compare(kernel: str, *arguments: Any) -> None:
    """Call a kernel with copies of the arrays, and its reference with the arrays themselves."""
    here, there = [], []

    def moved(given: Any) -> Any:
        if isinstance(given, np.ndarray):
            here.append(given)
            there.append(device.as_device(given))
            return there[-1]
        return [*map(moved, given)] if isinstance(given, list | tuple) else given

    getattr(cuda, kernel)(*moved(arguments))
    getattr(reference_few_bits if "few_bits" in kernel else reference, kernel)(*arguments)
    _expect(kernel, [*map(device.as_host, there)], here)


def _expect(what: str, got: list[Any], expected: list[Any]) -> None:
    if [one.tobytes() for one in got] != [one.tobytes() for one in expected]:
        raise ArithmeticError(f"{what} differs from the reference")
