"""The NumPy reference of :mod:`paropt_hpc.kernels.block_sync`; its results are binding."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import reference

BLOCK = 4096

_Array = NDArray[Any]
_Code = tuple[int, int]
_INVALID = "the positions of a block must ascend and lie within it"


class Record(NamedTuple):
    """The layout of the record of k entries of a block of n."""

    n: int
    k: int
    value_type: int
    low_bits: int
    low_bytes: int
    index_bytes: int
    nbytes: int


def record_of(n: int, code: _Code) -> Record:
    """Return the layout for a block of n entries."""
    kept, value_type = code
    k, bits, low, high = -(-n * kept // BLOCK), 0, 0, 0
    if 0 < k < n:
        bits = (n // k).bit_length() - 1
        low, high = -(-k * bits // 8), -(-(k + ((n - 1) >> bits)) // 8)
    nbytes = low + high + reference.value_bytes(value_type, k)
    return Record(n, k, value_type, bits, low, low + high, nbytes)


def block_select(
    params: _Array | None,
    snapshot: Any,
    common: Any,
    residual: _Array,
    ahead: float,
    code: _Code,
    seed: int,
    out: _Array,
) -> bool:
    """Accumulate the change, and encode the largest entries; return whether all are finite."""
    if params is not None:
        with np.errstate(all="ignore"):
            residual += _anchor(common, residual, ahead, params.dtype) - params.astype(np.float32)
        snapshot[:] = params
    finite = bool(np.isfinite(residual).all())
    out[:] = 0
    for number, record, data in _records(residual.size, code, out):
        block = residual[number * BLOCK :][:BLOCK]
        if np.isfinite(block).all():
            positions = np.sort(np.argsort(-np.abs(block), kind="stable")[: record.k])
            block[positions] = _write(record, positions, block[positions], seed + number, data)
    return finite


def block_apply(
    params: _Array,
    snapshot: _Array,
    common: _Array,
    residual: _Array,
    momentum: _Array | None,
    messages: list[_Array],
    code: _Code,
    rates: tuple[float, float, float, float],
) -> None:
    """Move the common parameters by the messages, and the parameters with them."""
    share, rate, decay, ahead = np.array(rates, np.float32)
    with np.errstate(all="ignore"):
        mean = share * _sum(messages, common.size, code)
        if momentum is not None:
            momentum[:] = decay * momentum + mean
            mean += decay * momentum
        common -= rate * mean
        progress = params.astype(np.float32) - snapshot.astype(np.float32)
        params[:] = _anchor(common, residual, ahead, params.dtype) + progress


def block_add(dense: _Array, messages: list[_Array], code: _Code) -> None:
    """Add the sum of the messages."""
    with np.errstate(all="ignore"):
        dense += _sum(messages, dense.size, code)


def block_pack(
    positions: _Array, values: _Array, n: int, code: _Code, seed: int, out: _Array
) -> None:
    """Encode selected entries; the values become their rounding errors."""
    for number, record, data in _records(n, code, out):
        own = slice(number * code[0], number * code[0] + record.k)
        wide = positions[own].astype(np.int64)
        if not _ascend(wide, record):
            raise ValueError(_INVALID)
        values[own] = _write(record, wide, values[own], seed + number, data)


def block_unpack(message: _Array, n: int, code: _Code, positions: _Array, values: _Array) -> None:
    """Decode the selected entries."""
    for number, record, data in _records(n, code, message):
        own = slice(number * code[0], number * code[0] + record.k)
        positions[own], values[own] = _read_positions(record, data), _read_values(record, data)


def _anchor(common: _Array, residual: _Array, ahead: float, dtype: np.dtype[Any]) -> _Array:
    return (common - np.float32(ahead) * residual).astype(dtype).astype(np.float32)


def _records(n: int, code: _Code, message: _Array) -> Iterator[tuple[int, Record, _Array]]:
    for number, first in enumerate(range(0, n if code[0] else 0, BLOCK)):
        record = record_of(min(BLOCK, n - first), code)
        yield number, record, message[: record.nbytes]
        message = message[record.nbytes :]


def _sum(messages: list[_Array], n: int, code: _Code) -> _Array:
    total = np.zeros(n, np.float32)
    for message in messages:
        for number, record, data in _records(n, code, message):
            total[number * BLOCK + _read_positions(record, data)] += _read_values(record, data)
    return total


def _write(record: Record, positions: _Array, values: _Array, seed: int, out: _Array) -> _Array:
    if record.k < record.n:
        bits = np.zeros(8 * record.index_bytes, np.uint8)
        low = positions[:, None] >> np.arange(record.low_bits) & 1
        bits[: low.size] = low.ravel()
        bits[8 * record.low_bytes + (positions >> record.low_bits) + np.arange(record.k)] = 1
        out[: record.index_bytes] = np.packbits(bits, bitorder="little")
    errors, codes = np.zeros_like(values), out[record.index_bytes :]
    if record.value_type == reference.FLOAT32:
        codes[:] = values.view(np.uint8)
    else:
        reference.quantize(values, errors, record.value_type, seed % 2**64, codes)
    return errors


def _ascend(positions: _Array, record: Record) -> bool:
    return bool((np.diff(positions, append=record.n) > 0).all())


def _read_positions(record: Record, data: _Array) -> _Array:
    if record.k == record.n:
        return np.arange(record.n)
    bits = np.unpackbits(data[: record.index_bytes], bitorder="little")
    ones = np.flatnonzero(bits[8 * record.low_bytes :])
    if ones.size == record.k:
        low = bits[: record.k * record.low_bits].reshape(record.k, record.low_bits)
        positions = (ones - np.arange(record.k)) << record.low_bits
        positions += low @ (1 << np.arange(record.low_bits))
        if _ascend(positions, record):
            return positions
    raise MessageError(_INVALID)


def _read_values(record: Record, data: _Array) -> _Array:
    values, codes = np.empty(record.k, np.float32), data[record.index_bytes :].copy()
    width = reference.CODE_BITS[record.value_type]
    codes[-1] &= 0xFF >> (-record.k * width % 8)  # spare bits are ignored
    reference.dequantize(codes, record.value_type, values)
    return values
