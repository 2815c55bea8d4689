"""The kernels for arrays on a GPU: the interface of ``_native``, implemented by ``_cuda``.

Any name that is not defined here is that of ``_cuda``. The callers in this package have checked the
arguments. The indices of a sum must be strictly ascending, because one thread updates each entry.
"""

import os
from typing import Any

import numpy as np

from paropt_hpc.errors import MessageError
from paropt_hpc.kernels import device, reference
from paropt_hpc.kernels.device import DeviceArray, required, view
from paropt_hpc.kernels.gpu import topk_async
from paropt_hpc.kernels.gpu.topk_async import BITMAP, HEADER_BYTES, RAW, Fields, Message

_RICE, _FULL = 1, 5

# These compute with numbers only, no arrays.
max_chosen_bytes = reference.max_chosen_bytes
max_encoded_bytes = reference.max_encoded_bytes
value_bytes = reference.value_bytes


def __getattr__(name: str) -> Any:
    if name.startswith("_"):
        raise AttributeError(name)
    return getattr(required(), name)


def fast_path(array: Any) -> Any:
    """Return the module if its ``try_`` functions, which check arrays themselves, may apply."""
    is_forced = os.environ.get("PAROPT_BACKEND", "") not in ("", "cuda")
    return None if is_forced or not device.is_device(array) else required()


def reach(gradient: Any, residual: Any, key: int) -> tuple[Any, Any, int]:
    """Return the entries whose key is at least `key`, and the number of non-finite entries."""
    g = view(gradient)
    dtypes = np.uint64 if g.size > 2**32 else np.uint32, g.dtype

    def make(k: int) -> tuple[Any, ...]:
        return tuple(device.empty(k, dtype, gradient) for dtype in dtypes)

    return required().reach_into(g, residual, key, make)


def choose_codec(indices: Any, n: int) -> int:
    """Return the codec with the fewest bytes; Rice wins a tie."""
    k = view(indices).size
    if k in (0, n):
        return _FULL if k else _RICE
    least, best = min((max_encoded_bytes(n, k, codec), codec) for codec in (BITMAP, RAW))
    fits = max_encoded_bytes(n, k, _RICE) <= least or required().rice_bytes(indices, n) <= least
    return _RICE if fits else best


def encode_indices(indices: Any, n: int, codec: int, out: Any) -> int:
    """Encode into `out` and return the number of bytes."""
    cuda, k, room = required(), view(indices).size, view(out).size
    if codec == _FULL and k != n:
        raise ValueError(f"codec full must have all {n} entries, got {k}")
    may_overflow = room < max_encoded_bytes(n, k, codec)
    if may_overflow and not (codec == _RICE and room >= cuda.rice_bytes(indices, n)):
        raise ValueError("output array is too short")
    return int(cuda.write_indices(indices, n, codec, out))


def dequantize(data: Any, value_type: int, out: Any) -> None:
    """Decode as many values as `out` has entries."""
    count, size = view(out).size, view(data).size
    if size != (expected := value_bytes(value_type, count)):
        raise MessageError(f"{count} values must take {expected} bytes, got {size}")
    required().read_values(data, value_type, count, out)


def encode_message(indices: Any, values: Any, n: int, codec: int, value_type: int, out: Any) -> int:
    """Encode into `out` and return the number of bytes."""
    message = device.vector(out)
    index_bytes = required().write_indices(indices, n, codec, message[HEADER_BYTES:])
    fields = Fields(n, view(indices).size, index_bytes, codec, value_type)
    device.clear(message[HEADER_BYTES + index_bytes : fields.values_at])
    return _seal(message, fields, values)


def encode_full_message(values: Any, n: int, value_type: int, out: Any) -> int:
    """Encode all n entries of a vector; `values` may already be in `out`."""
    return _seal(device.vector(out), Fields(n, n, 0, _FULL, value_type), values)


def _seal(out: DeviceArray, fields: Fields, values: Any) -> int:
    """Write the values and the header, and return the size of the message."""
    message = out[: fields.size]
    if view(values).pointer != message.pointer + fields.values_at:
        required().copy(values, message[fields.values_at :])
    required().seal(message, reference.pack_header(*fields))
    return fields.size


def read_header(data: Any) -> tuple[int, int, int, int, int, int, int]:
    """Check a header; return version, codec, value type, n, k, index_bytes and checksum."""
    start = np.empty(min(HEADER_BYTES, (message := device.vector(data)).size), np.uint8)
    with device.step(message) as gpu:
        required().read(message[:HEADER_BYTES], start)
        gpu.wait()
    return reference.parse_header(start, message.size)


def _verified(data: Any, header: tuple[int, ...]) -> tuple[Fields, DeviceArray, DeviceArray]:
    """Check a message's checksum and padding; return its fields, its indices and its values."""
    message, fields = Message.with_header(device.vector(data), header)
    reference.check_checksum(required().checksum(message), header[-1])
    end = HEADER_BYTES + fields.index_bytes
    if device.as_host(message[end : fields.values_at]).any():
        raise MessageError("padding between indices and values must be zero")
    return fields, message[HEADER_BYTES:end], message[fields.values_at :]


def decode_message(data: Any, indices: Any, values: Any) -> None:
    """Decode a message into arrays of the sizes and dtypes that its header gives."""
    fields, encoded_indices, encoded_values = _verified(data, read_header(data))
    required().read_values(encoded_values, fields.value_type, fields.k, values)
    required().decode_indices(encoded_indices, fields.n, fields.codec, indices)


def decode_add_message(data: Any, dense: Any, scale: float) -> None:
    """Add the entries of a message to a dense vector."""
    header = read_header(data)
    if (k := header[4]) > 2**34:
        raise ValueError(f"k must be at most 2^34 on the GPU, got {k}")
    add_messages([data], [header], dense, scale)


def add_messages(messages: list[Any], headers: list[Any], dense: Any, scale: float) -> None:
    """Add messages whose `read_header` is known, with one wait."""
    with device.step(out := device.vector(dense)) as gpu:
        invalid = topk_async.add([*map(Message.with_header, messages, headers)], out, scale)
        gpu.wait()
    if invalid < 0:
        return
    _, codec, value_type, n, k, _, _ = header = read_header(data := messages[int(invalid)])
    reference.check_message_fits(n, value_type, out.size, out.dtype)
    _, indices, values = _verified(data, header)
    required().read_values(values, value_type, k, None)
    required().validate_indices(indices, n, k, codec)
    raise MessageError("a message differs from the header that was announced")
