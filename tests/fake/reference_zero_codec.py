"""Any bytes without their zero words.

``csrc/kernels/index_encoding/zero_codec.hpp`` has the contract and the format.
"""

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import MessageError

Bytes = NDArray[np.uint8]

_MAGIC = b"\xa7\x9d\xf0zero\x01"
_GROUP = 4096


def zeros_pack(data: Bytes, limit: int) -> bytes:
    """Return the message; it is empty if its length would exceed `limit`."""
    groups, parts = _empty_groups(data.size), [_header(data.size)]
    groups.reshape(-1).view(np.uint8)[: data.size] = data
    for group in groups:
        lines = group.any(axis=1)
        bits = np.concatenate([lines, group[lines] != 0], axis=None)
        parts += np.packbits(bits, bitorder="little").tobytes(), group[group != 0].tobytes()
    message = b"".join([*parts, b"\0"])
    return message if len(message) <= limit else b""


def zeros_unpack(message: Bytes, out: Bytes) -> None:
    """Restore the bytes; raise MessageError unless this is a message of so many."""

    def take(count: int) -> Bytes:
        nonlocal message
        if count >= message.size:
            raise MessageError("the packed segment is cut short")
        taken, message = message[:count], message[count:]
        return taken

    if take(16).tobytes() != _header(out.size):
        raise MessageError("the message has no header of a packed segment of this length")
    groups = _empty_groups(out.size)
    for group in groups:
        lines = np.flatnonzero(np.unpackbits(take(8), bitorder="little"))
        words = np.flatnonzero(np.unpackbits(take(2 * lines.size), bitorder="little"))
        group[lines[words // 16], words % 16] = take(4 * words.size).view(np.uint32)
    out[:], beyond = np.split(groups.reshape(-1).view(np.uint8), [out.size])
    if beyond.any() or message.tobytes() != b"\0":
        raise MessageError("the packed segment has further bytes")


def _header(nbytes: int) -> bytes:
    return _MAGIC + nbytes.to_bytes(8, "little")


def _empty_groups(nbytes: int) -> NDArray[np.uint32]:
    return np.zeros((-(-nbytes // _GROUP), 64, 16), np.uint32)
