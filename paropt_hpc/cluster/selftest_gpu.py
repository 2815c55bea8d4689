"""The CUDA kernels of `Averager`, each against its reference; one rank suffices."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.exchange.topk.sender import borders_in
from paropt_hpc.gossip.checks.overflow import Finiteness
from paropt_hpc.gossip.tracked.spikes import SpikeGuard
from paropt_hpc.kernels import (
    delta,
    device,
    few_bits,
    gradient_tracking,
    message,
    quantize,
    reference,
    rng,
    sketch,
    topk,
    topk_message,
    topk_scales,
)
from paropt_hpc.kernels.arrays import sample
from paropt_hpc.kernels.gpu import module, topk_async
from paropt_hpc.kernels.gradient_tracking import Factors, Member, State
from paropt_hpc.kernels.memory import ALL_FLOATS, FLOATS
from paropt_hpc.kernels.reference import delta as reference_delta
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
        _check_delta(dtype)
        _check_finiteness(dtype)
        _check_folds(dtype)
        _check_gossip(dtype)
        _check_tracking(dtype)
        _check_messages(dtype)
        _check_both_rules(dtype)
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


def _check_finiteness(dtype: Any) -> None:
    vector, check = _drawn(0, dtype), Finiteness()
    for is_finite in True, False:
        if check.holds_for(device.as_device(vector)) != is_finite:
            raise ArithmeticError(f"survey differs from the host for {np.dtype(dtype)}")
        with device.step(there := device.as_device(vector)) as gpu:
            module.watch(there, 1)
            taken = sample(there, places := np.arange(0, ENTRIES, 9))
            module.read(there[:4], first := np.empty(4, dtype))
            gpu.wait()
            flag = np.array(gpu.has_seen_nonfinite)
        _expect("a sample or its flag", [taken, flag], [vector[places], np.array(not is_finite)])
        _expect("a short copy", [first], [vector[:4]])
        vector[-1] = np.nan


def _check_tracking(dtype: Any) -> None:
    n, factors = few_bits.padded(ENTRIES // 4), Factors(0.9, 0.5, 0.8, 0.99, 0.2, 0.25, 0.1, 1.5)
    gradient, at, offset, smooth, update, velocity, *copies = (
        _drawn(seed, dtype)[:n] for seed in range(8)
    )
    message = np.zeros(gradient_tracking.message_bytes(n, 4, gradient.itemsize), np.uint8)
    members = [Member(one, np.zeros(n, np.uint16), message.copy(), 0.3) for one in copies]
    state = State(n, 4, at, offset, smooth, update, velocity, members)
    _compare("gossip_track", state, factors, gradient, None, True)
    _compare("gossip_track", state, factors, gradient, gradient.copy(), False)
    _compare("gossip_settle", gradient.copy(), state.at, state.update, 0.25)
    guard, spike = SpikeGuard(), device.as_device(gradient * 1024)
    guard.excess(gradient)
    guard.begin_guard(spike, is_tracked=True)
    _expect("the guard against spikes", [device.as_host(spike)], [gradient])


def _check_both_rules(dtype: Any) -> None:
    rule = topk_message.Rule(0.04, 1.5, quantize.resolve("two_bit"), 1)
    scaled, ranges = rule._replace(push=0.7, weight=0.5), [slice(0, 999), slice(999, ENTRIES)]
    gradients = [_drawn(seed, dtype) for seed in range(2)]
    check_top_k(gradients, ranges, rule, [])
    check_top_k(gradients, ranges, scaled, [9, ENTRIES - 9])


def check_top_k(
    gradients: Any, ranges: Sequence[slice], rule: topk_message.Rule, sizes: Sequence[int]
) -> None:
    """Encode and decode the ranges of each gradient; with scales if there are `sizes` of arrays."""
    everywhere = topk_scales.borders_of(ranges, sizes) if sizes else None
    here = residual, squares = np.zeros_like(gradients[0]), np.zeros(len(gradients[0]))
    there = [*map(device.as_device, here)]
    for gradient in map(np.copy, gradients):
        moved, sources, expected = device.as_device(gradient), {}, []
        totals = np.zeros((2, topk_message.TOTALS))
        for key, one in enumerate(ranges):
            given = gradient[one], residual[one], rule._replace(seed=rule.seed + key)
            if (borders := borders_in(everywhere, one)) is None:
                data, _ = topk_message.encode(*given, topk.Hint())
            else:
                blocks = topk_scales.Blocks(borders, squares[one][: len(borders) - 1])
                data, _ = topk_message.encode_scaled(*given, blocks, totals[0])
            topk_message.decode_add(data, gradient[one], 1 / 3, borders)
            expected.append(data)
            where = topk_async.Range.of_top_k(one, borders, moved)
            sources[key] = topk_async.Source(where, *(x[one] for x in (moved, *there)))
        results = topk_async.encode(sources, rule, lambda size: device.DeviceArray(size, "u1"))
        sent, _ = results(totals[1] if sizes else None)
        _expect("the lag of Top-k", [totals[1]], [totals[0]])
        _expect("a message of Top-k", [device.as_host(one.data) for one in sent], expected)
        topk_async.add(sent, moved, 1 / 3, [one.where for one in sources.values()])
        _expect("a step of Top-k", [*map(device.as_host, (moved, *there))], [gradient, *here])


def _check_sum(dtype: Any) -> None:
    """Check the mean of three ranks' parts, which all dtypes represent exactly."""
    n = ENTRIES // 3
    terms = (3 * (_drawn(0)[: 3 * n] // 1)).astype(dtype)
    memory, expected = device.as_device(terms), terms.astype(float).reshape(3, n).mean(axis=0)
    module.sum_rows(memory[:n], memory[n:], (n * dtype.itemsize, 3, 0, 1, 1), 3)
    _expect("sum_rows", [device.as_host(memory[:n])], [expected.astype(dtype)])
    if dtype.itemsize >= 4:
        _compare("scale", terms, 0.3)


def _check_delta(dtype: Any) -> None:
    n = few_bits.padded(ENTRIES // 4)
    source, copy, other = (_drawn(seed, dtype)[:n] for seed in range(3))
    error, new_error = np.zeros((2, n), reference_delta.half_of(dtype))
    square, new_square = np.zeros((2, n), np.uint16)
    sent = np.zeros((3, delta.nbytes(n, dtype)), np.uint8)
    senders = reference_delta.Senders(sent[:2].ravel(), other, copy, 0)
    _compare("delta_encode", copy + source / 8, copy, error, square, sent[0], new_error)
    _compare("delta_decode", senders, square, 0.1, 1.5, new_square, source)
    _compare("delta_combine", senders, source, new_error, new_square, sent[2], error)
    _compare("delta_apply", sent[0], square, copy)


def _check_folds(dtype: Any) -> None:
    folds = [
        sketch.Sketch(3, 999, 5 * 32, 1, 5),
        sketch.Sketch(1002, ENTRIES - 1002, 3 * 128, 8, 3),
    ]
    vector, expected = _drawn(0, dtype), np.ones(12, dtype)
    sketch.fold(device.as_device(vector), folds, results := expected.copy())
    sketch.fold(vector, folds, expected)
    _expect("fold", [results], [expected])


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
        if isinstance(given, reference_delta.Senders):
            return reference_delta.Senders(*map(moved, given))
        return [*map(moved, given)] if isinstance(given, list | tuple) else given

    getattr(module, kernel)(*moved(arguments))
    modules = reference_delta, reference_few_bits, reference
    next(getattr(one, kernel) for one in modules if hasattr(one, kernel))(*arguments)
    _expect(kernel, [*map(device.as_host, there)], here)


def _expect(what: str, got: list[Any], expected: list[Any]) -> None:
    def bits(array: Any) -> bytes:
        is_nan = np.isnan(array)  # a GPU gives all NaNs the same sign and payload
        return bytes(is_nan.tobytes() + array[~is_nan].tobytes())

    if [*map(bits, got)] != [*map(bits, expected)]:
        raise ArithmeticError(f"{what} differs from the reference")
