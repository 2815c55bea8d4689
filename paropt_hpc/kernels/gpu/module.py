"""The kernels for arrays on a GPU: the interface of ``_native``, implemented by ``_cuda``.

The callers in this package have checked the arguments. The kernels run on the stream of the first
array; a function that returns a number or has arrays on other streams waits for it. The indices of
a sum must be strictly ascending, because one thread updates each entry.
"""

from typing import Any

import numpy as np

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import device, reference
from paropt_hpc.kernels.device import View, view
from paropt_hpc.kernels.gpu import topk_async
from paropt_hpc.kernels.gpu.topk_async import Deferred, Fields, Message, codec_room, seal
from paropt_hpc.kernels.gpu.vector_ops import (
    gossip_extrapolate,
    gossip_publish,
    gossip_pull,
    gossip_settle,
    gossip_track,
    keep_finite,
    pack,
    scale,
    unpack,
    weighted_sum,
)
from paropt_hpc.kernels.reference.delta import Senders
from paropt_hpc.kernels.reference.few_bits import ROW, record_bytes

__all__ = [
    "gossip_extrapolate",
    "gossip_publish",
    "gossip_pull",
    "gossip_settle",
    "gossip_track",
    "keep_finite",
    "pack",
    "scale",
    "unpack",
    "weighted_sum",
]

_RICE, _BITMAP, _RAW, _FULL = 1, 2, 4, 5
_HEADER_BYTES, _CHECKSUM_AT = 40, 32
_ABSENT = View(0, (0,), np.dtype(np.uint8), True, True, 0)

# These compute with numbers only, no arrays.
max_chosen_bytes = reference.max_chosen_bytes
max_encoded_bytes = reference.max_encoded_bytes
value_bytes = reference.value_bytes


def delta_encode(source: Any, *encoder: Any, keeps_errors: bool = False) -> None:
    """Write the message of a source; `encoder` has copy, error, square, out and new error."""
    given, views = view(source), list(map(view, encoder))
    arguments = given.dtype.char, given.pointer, given.size, (*_pointers(views), keeps_errors)
    with device.ordered(given, *views) as stream:
        device.required().delta_encode(*arguments, stream)


def delta_combine(senders: Senders, *encoder: Any, keeps_errors: bool = False) -> None:
    """Write the message of the mean of the senders' changed copies."""
    (fields, read), views = _described(senders), list(map(view, encoder))
    arguments = views[0].dtype.char, fields, (*_pointers(views), keeps_errors)
    with device.ordered(*views, *read) as stream:
        device.required().delta_combine(*arguments, stream)


def delta_decode(
    senders: Senders, square: Any, rate: float, surge: float, new_square: Any, target: Any
) -> None:
    """Write the mean of the senders' changed copies, and the running square with it."""
    (fields, read), mean = _described(senders), view(target)
    before, after = view(square), view(new_square)
    squares = before.pointer, after.pointer, rate, surge
    arguments = mean.dtype.char, fields, squares, mean.pointer, mean.size
    with device.ordered(mean, before, after, *read) as stream:
        device.required().delta_decode(*arguments, stream)


def delta_apply(message: Any, square: Any, copy: Any) -> None:
    """Change a copy by a message."""
    changed, records, squares = view(copy), view(message), view(square)
    arguments = records.pointer, squares.pointer, squares.size // ROW, changed.pointer
    with device.ordered(changed, records, squares) as stream:
        device.required().delta_apply(changed.dtype.char, *arguments, stream)


def _pointers(views: list[View]) -> tuple[int, ...]:
    return tuple(one.pointer for one in views)


def _described(senders: Senders) -> tuple[tuple[int, ...], list[View]]:
    """Return the fields of the native senders, and the views of their arrays."""
    messages, others, own = views = list(map(view, senders[:3]))
    count, rows = 1 + others.size // own.size, own.size // ROW
    return (messages.pointer, count, others.pointer, own.pointer, senders.position, rows), views


def topk(gradient: Any, residual: Any, k: int, indices: Any, values: Any, hint: Any = None) -> int:
    """Select the largest magnitudes; the hint is not used."""
    cuda, g, r = device.required(), view(gradient), _optional(residual)
    i, v = view(indices), view(values)
    with device.ordered(g, r, i, v) as stream:
        char, wide = g.dtype.char, _wide(i)
        workspace = device.workspace(cuda.topk_workspace(char, g.size, k), g, stream)
        args = (g.pointer, r.pointer, g.size, k, i.pointer, v.pointer)
        return int(cuda.topk(char, wide, *args, workspace, stream))


def reach(gradient: Any, residual: Any, key: int) -> tuple[Any, Any, int]:
    """Return the entries whose key is at least `key`, and the number of non-finite entries."""
    cuda, g, r = device.required(), view(gradient), _optional(residual)
    stream, char = device.stream_of(g, r), g.dtype.char
    acc = g if residual is None else r
    wide = g.size > 2**32
    workspace = device.workspace(cuda.topk_workspace(char, g.size, 0), g, stream)
    k, nonfinite = cuda.count_at_least(char, g.pointer, r.pointer, g.size, key, workspace, stream)
    indices = device.empty(k, np.uint64 if wide else np.uint32, gradient)
    values = device.empty(k, g.dtype, gradient)
    i, v = view(indices), view(values)
    args = (acc.pointer, residual is not None, g.size, key, k, i.pointer, v.pointer)
    with device.ordered(g, r, i, v):
        cuda.take_at_least(char, wide, *args, workspace, stream)
    return indices, values, int(nonfinite)


def add(out: Any, array: Any) -> None:
    """Add in place."""
    o, a = view(out), view(array)
    with device.ordered(o, a) as stream:
        device.required().add(o.dtype.char, o.pointer, a.pointer, o.size, stream)


def few_bits_encode(pieces: list[Any], residual: Any, square: Any, bits: int, out: Any) -> None:
    """Quantise gradient plus residual."""
    g, r, s, o = view(_only(pieces)), _optional(residual), view(square), _records(out)
    args = (g.dtype.char, g.pointer, g.size, r.pointer, s.pointer, bits, o.pointer)
    with device.ordered(g, r, s, o) as stream:
        device.required().few_bits_encode(*args, stream)


def few_bits_combine(messages: Any, residual: Any, square: Any, bits: int, out: Any) -> None:
    """Quantise the mean of the messages plus the residual."""
    m, r, s, o = _records(messages), _optional(residual), view(square), _records(out)
    rows = s.size // ROW
    args = (m.pointer, m.size // o.size, r.pointer, s.pointer, rows, bits, o.pointer)
    with device.ordered(m, r, s, o) as stream:
        device.required().few_bits_combine(*args, stream)


def few_bits_decode(
    messages: Any, square: Any, bits: int, rate: float, pieces: list[Any], surge: float = np.inf
) -> None:
    """Write the mean of the messages, and update the running square."""
    m, s, g = _records(messages), view(square), view(_only(pieces))
    count = m.size // (s.size // ROW * record_bytes(bits))
    args = (m.pointer, count, s.pointer, bits, rate, surge, g.dtype.char, g.pointer, g.size)
    with device.ordered(m, s, g) as stream:
        device.required().few_bits_decode(*args, stream)


def _only(pieces: list[Any]) -> Any:
    if len(pieces) != 1:
        raise ValueError(f"a gradient on a GPU must be one array, got {len(pieces)}; join them")
    return pieces[0]


def _records(array: Any) -> View:
    found = view(array)
    if found.pointer % 4:
        raise ValueError("a message on a GPU must be aligned to 4 bytes; pass a copy and keep it")
    return found


def scatter_add(dense: Any, indices: Any, values: Any, scale: float) -> None:
    """Add at indices that strictly ascend."""
    cuda, d, i, v = device.required(), view(dense), view(indices), view(values)
    with device.ordered(d, i, v) as stream:
        workspace = device.workspace(cuda.SCATTER_WORKSPACE, d, stream)
        args = (d.pointer, d.size, i.pointer, v.pointer, i.size)
        cuda.scatter_add(d.dtype.char, _wide(i), *args, scale, workspace, stream)


# ---- indices ---------------------------------------------------------------------------------


def choose_codec(indices: Any, n: int) -> int:
    """Return the codec with the fewest bytes; Rice wins a tie."""
    k = view(indices).size
    if k == 0:
        return _RICE
    if k == n:
        return _FULL
    others = {codec: max_encoded_bytes(n, k, codec) for codec in (_BITMAP, _RAW)}
    best = min(others, key=lambda codec: others[codec])
    if max_encoded_bytes(n, k, _RICE) <= others[best]:
        return _RICE
    i = view(indices)
    return _RICE if _rice_bytes(i, n, i.stream) <= others[best] else best


def _rice_bytes(i: View, n: int, stream: int) -> int:
    workspace = _codec_workspace(n, i.size, _RICE, i, stream)
    return int(device.required().rice_bytes(_wide(i), i.pointer, i.size, n, workspace, stream))


def encode_indices(indices: Any, n: int, codec: int, out: Any) -> int:
    """Encode into `out` and return the number of bytes."""
    i, o = view(indices), view(out)
    if codec == _FULL and i.size != n:
        raise ValueError(f"codec full must have all {n} entries, got {i.size}")
    size = max_encoded_bytes(n, i.size, codec)
    if o.size < size and not (codec == _RICE and o.size >= _rice_bytes(i, n, i.stream)):
        raise ValueError("output array is too short")
    with device.ordered(i, o) as stream:
        return _encode_indices(i, n, codec, o.pointer, stream)


def _encode_indices(i: View, n: int, codec: int, out: int, stream: int) -> int:
    if i.size == 0 and codec != _BITMAP:
        return 0
    if codec == _FULL:  # nothing to write, but this call checks the indices
        _rice_bytes(i, n, stream)
        return 0
    workspace = _codec_workspace(n, i.size, codec, i, stream)
    args = (i.pointer, i.size, n, codec, out)
    return int(device.required().encode_indices(_wide(i), *args, workspace, stream))


def decode_indices(data: Any, n: int, codec: int, out: Any) -> None:
    """Decode as many indices as `out` has entries."""
    d, o = view(data), view(out)
    with device.ordered(d, o) as stream:
        _decode_indices(d.pointer, d.size, n, codec, o, stream)


def _decode_indices(data: int, size: int, n: int, codec: int, o: View, stream: int) -> None:
    workspace = _codec_workspace(n, o.size, codec, o, stream)
    args = (data, size, n, o.size, codec, o.pointer)
    device.required().decode_indices(_wide(o), *args, workspace, stream)


def validate_indices(data: Any, n: int, k: int, codec: int) -> None:
    """Raise MessageError unless the bytes can be decoded."""
    d = view(data)
    workspace = _codec_workspace(n, k, codec, d, d.stream)
    device.required().validate_indices(d.pointer, d.size, n, k, codec, workspace, d.stream)


def _codec_workspace(n: int, k: int, codec: int, near: View, stream: int) -> int:
    return device.workspace(codec_room(n, k, codec), near, stream)


# ---- values ----------------------------------------------------------------------------------


def quantize(values: Any, residual: Any, value_type: int, seed: int, out: Any) -> tuple[int, int]:
    """Encode into `out`, write the error to `residual`; count saturated and non-finite values."""
    cuda, v, r, o = device.required(), view(values), _optional(residual), view(out)
    with device.ordered(v, r, o) as stream:
        workspace = device.workspace(cuda.QUANTIZE_WORKSPACE, v, stream)
        args = (v.pointer, r.pointer, v.size, value_type, seed, o.pointer)
        saturated, nonfinite = cuda.quantize(*args, workspace, stream)
        return int(saturated), int(nonfinite)


def dequantize(data: Any, value_type: int, out: Any) -> None:
    """Decode as many values as `out` has entries."""
    cuda, d, o = device.required(), view(data), view(out)
    size = value_bytes(value_type, o.size)
    if d.size != size:
        raise MessageError(f"{o.size} values must take {size} bytes, got {d.size}")
    with device.ordered(d, o) as stream:
        cuda.validate_values(d.pointer, value_type, o.size, stream)
        cuda.dequantize(d.pointer, value_type, o.size, o.pointer, stream)


# ---- messages --------------------------------------------------------------------------------


def encode_message(indices: Any, values: Any, n: int, codec: int, value_type: int, out: Any) -> int:
    """Encode into `out` and return the number of bytes."""
    cuda, i, v, o = device.required(), view(indices), view(values), view(out)
    with device.ordered(i, v, o) as stream:
        payload = o.pointer + _HEADER_BYTES
        index_bytes = _encode_indices(i, n, codec, payload, stream)
        padded = -(-index_bytes // 8) * 8
        cuda.fill(payload + index_bytes, 0, padded - index_bytes, stream)
        cuda.copy(payload + padded, v.pointer, _size(v), stream)
        return seal(o.pointer, Fields(n, i.size, index_bytes, codec, value_type), stream)


def encode_full_message(values: Any, n: int, value_type: int, out: Any) -> int:
    """Encode all n entries of a vector; `values` may already be in `out`."""
    v, o = view(values), view(out)
    with device.ordered(v, o) as stream:
        to = o.pointer + _HEADER_BYTES
        if v.pointer != to:
            device.required().copy(to, v.pointer, _size(v), stream)
        return seal(o.pointer, Fields(n, n, 0, _FULL, value_type), stream)


def read_header(data: Any) -> tuple[int, int, int, int, int, int, int]:
    """Check a header; return version, codec, value type, n, k, index_bytes and checksum."""
    d = view(data)
    start = np.empty(min(d.size, _HEADER_BYTES), np.uint8)
    device.required().copy_to_host(start, d.pointer, d.stream)
    return reference.parse_header(start, d.size)


def _verified(d: View, header: tuple[int, ...], stream: int) -> tuple[int, int]:
    """Check all of a message but its indices; return the addresses of indices and values."""
    cuda = device.required()
    _, _, value_type, _, k, index_bytes, checksum = header
    workspace, computed = device.workspace(4, d, stream), np.empty(1, np.uint32)
    cuda.crc32(d.pointer, d.size, _CHECKSUM_AT, workspace, stream)
    cuda.copy_to_host(computed, workspace, stream)
    reference.check_checksum(int(computed[0]), checksum)
    payload = d.pointer + _HEADER_BYTES
    padded = -(-index_bytes // 8) * 8
    spare = np.empty(padded - index_bytes, np.uint8)
    if spare.size:
        cuda.copy_to_host(spare, payload + index_bytes, stream)
    if spare.any():
        raise MessageError("padding between indices and values must be zero")
    cuda.validate_values(payload + padded, value_type, k, stream)
    return payload, payload + padded


def decode_message(data: Any, indices: Any, values: Any) -> None:
    """Decode a message into arrays of the sizes and dtypes that its header gives."""
    cuda, d, i, v = device.required(), view(data), view(indices), view(values)
    header = read_header(data)
    _, codec, value_type, n, k, index_bytes, _ = header
    with device.ordered(d, i, v) as stream:
        payload, encoded = _verified(d, header, stream)
        _decode_indices(payload, index_bytes, n, codec, i, stream)
        if v.dtype.itemsize == 8:
            cuda.copy(v.pointer, encoded, 8 * k, stream)
        else:
            cuda.dequantize(encoded, value_type, k, v.pointer, stream)


def decode_add_message(data: Any, dense: Any, scale: float) -> None:
    """Add the entries of a message to a dense vector."""
    header = read_header(data)
    _, _, _, _, k, _, _ = header
    if k > 2**34:
        raise ValueError(f"k must be at most 2^34 on the GPU, got {k}")
    add_messages([data], [header], dense, scale)


def add_messages(messages: list[Any], headers: list[Any], dense: Any, scale: float) -> None:
    """Add messages whose `read_header` is known, with one wait."""
    views, out = list(map(view, messages)), view(dense)
    with device.joined(out, *views) as stream:
        gpu = Deferred(device.vector(out, stream))
        invalid = topk_async.add(gpu, [*map(Message.with_header, views, headers)], out, scale)
        gpu.wait()
    if invalid >= 0:
        _check_message(views[int(invalid)], out)
        raise MessageError("a message differs from the header that was announced")


def _check_message(d: View, out: View) -> None:
    """Raise a MessageError that names the fault, unless the message can be added to `out`."""
    header = read_header(d)
    _, codec, value_type, n, k, index_bytes, _ = header
    reference.check_message_fits(n, value_type, out.size, out.dtype)
    with device.ordered(d) as stream:
        payload, _ = _verified(d, header, stream)
        workspace = _codec_workspace(n, k, codec, d, stream)
        device.required().validate_indices(payload, index_bytes, n, k, codec, workspace, stream)


def _optional(array: Any) -> View:
    return _ABSENT if array is None else view(array)


def _wide(indices: View) -> bool:
    return indices.dtype.itemsize == 8


def _size(values: View) -> int:
    return values.size * values.dtype.itemsize
