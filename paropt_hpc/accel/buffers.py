"""Reads the buffer arguments of ``Allreduce`` as mpi4py does.

MPI requires the same count and datatype on all ranks, so only these select the route. Arguments
that mpi4py refuses are left to it, and it raises before it sends anything.
"""

import os
import sys
from operator import index
from typing import Any

from mpi4py import MPI

from paropt_hpc.errors import ConfigError

# Why a call is left to the library.
SHORT, DATATYPE, ON_GPU, INVALID = "short", "datatype", "on a GPU", "invalid buffer"

ITEMSIZES = {"f": 4, "d": 8, "F": 8, "D": 16}  # of the types that we sum, by NumPy's type code
_FORMATS = {  # the type codes by the formats of the buffer protocol
    order + name: code
    for order in ("", "@", "=", "<" if sys.byteorder == "little" else ">")
    for name, code in {"f": "f", "d": "d", "F": "F", "D": "D", "Zf": "F", "Zd": "D"}.items()
}
_DATATYPES = {code: MPI.Datatype.fromcode(code) for code in ITEMSIZES}
_DLPACK_HOSTS = (1, 3, 11)  # the CPU, and memory that CUDA or ROCm has pinned
_SEQUENCES, _TYPE_NAMES = (list, tuple), (MPI.Datatype, str)

#: The object with the memory, count, displacement, datatype and type code.
Buffer = tuple[Any, int, int, MPI.Datatype, str]


def _min_count() -> int:
    text = os.environ.get("PAROPT_ACCEL_MIN_COUNT") or "8192"
    if not text.isdecimal() or int(text) < 1:
        raise ConfigError(f"PAROPT_ACCEL_MIN_COUNT must be a whole number from 1 on, got {text!r}")
    return int(text)


MIN_COUNT = _min_count()


def long_buffer(spec: Any) -> Buffer | str:
    """Return the parts of a long buffer of floats on the host, or why this is none."""
    if type(spec) is not (ndarray := getattr(sys.modules.get("numpy"), "ndarray", None)):
        # The commonest short call besides a plain array is [array, datatype].
        is_typed = type(spec) in _SEQUENCES and len(spec) == 2 and type(spec[1]) is MPI.Datatype
        if is_typed and type(spec[0]) is ndarray and spec[0].nbytes < 4 * MIN_COUNT:
            return SHORT
        try:
            return _long_buffer(spec)
        except Exception:  # a foreign array may raise anything, and will do so again in mpi4py
            return INVALID
    if (count := spec.size) < MIN_COUNT:
        return SHORT
    dtype = spec.dtype
    if (code := dtype.char) not in ITEMSIZES or not dtype.isnative:
        return DATATYPE
    return spec, count, 0, _DATATYPES[code], code


def _unpacked(spec: Any) -> tuple[Any, Any, Any, Any]:
    """Return data, count, displacement and datatype; None for those that are not given."""
    if not isinstance(spec, _SEQUENCES):
        return spec, None, None, None
    if len(spec) == 2:
        data, count = spec
        if isinstance(count, _TYPE_NAMES):
            return data, None, None, count
        datatype = None
    elif len(spec) == 3:
        data, count, datatype = spec
    else:
        return tuple(spec)
    count, displacement = count if isinstance(count, _SEQUENCES) else (count, None)
    return data, count, displacement, datatype


def _long_buffer(spec: Any) -> Buffer | str:
    data, count, displacement, datatype = _unpacked(spec)
    # Short calls must stay cheap, so they leave as soon as an upper bound of their count is low.
    if ((nbytes := _nbytes(data)) // 4 if count is None else count) < MIN_COUNT:
        return SHORT
    if isinstance(datatype, str):
        datatype = MPI.Datatype.fromcode(datatype)
    code = _own_code(data) if datatype is None else datatype.typechar
    if code not in ITEMSIZES:
        return ON_GPU if code is None else DATATYPE
    if count is None and nbytes < MIN_COUNT * ITEMSIZES[code]:
        return SHORT
    displacement = 0 if displacement is None else index(displacement)
    entries, odd_bytes = divmod(_nbytes(data), ITEMSIZES[code])
    if not 0 <= displacement <= entries or (count is None and odd_bytes):
        return INVALID
    count = entries - displacement if count is None else index(count)
    if count < MIN_COUNT:
        return SHORT
    if datatype is None:
        datatype = _DATATYPES[code]
    elif not datatype.is_predefined:
        return DATATYPE
    elif not _is_on_host(data):
        return ON_GPU
    return data, count, displacement, datatype, code


def _nbytes(data: Any) -> int:
    nbytes = getattr(data, "nbytes", None)
    return nbytes if type(nbytes) is int else _view(data).nbytes


def _view(data: Any) -> memoryview | MPI.buffer:
    try:
        return memoryview(data)
    except (TypeError, BufferError):
        return MPI.buffer(data)  # this knows DLPack, but refuses other buffers in Fortran order


def _own_code(data: Any) -> Any:
    """Return the type code of an object's entries, or None if they are not on the host."""
    try:
        return _FORMATS.get(memoryview(data).format, "")
    except (TypeError, BufferError):
        if not _is_on_host(data):
            return None
    import numpy as np

    return np.from_dlpack(data).dtype.char


def _is_on_host(data: Any) -> bool:
    if type(data) is MPI.buffer:
        return _is_readable(data.address)
    if hasattr(data, "__dlpack_device__"):
        return data.__dlpack_device__()[0] in _DLPACK_HOSTS
    return not hasattr(data, "__cuda_array_interface__")


def _is_readable(address: int) -> bool:
    """Ask the operating system, since a bare address does not show whether it is on a GPU."""
    reader, writer = os.pipe()
    try:
        return os.write(writer, MPI.buffer.fromaddress(address, 1).cast("B")) == 1
    except OSError:
        return False
    finally:
        os.close(reader)
        os.close(writer)


def are_apart(sendbuf: Any, array: Any) -> bool:
    """Return whether a NumPy array and a buffer are certain to be two arrays without an overlap."""
    return (
        type(sendbuf) is type(array) and sendbuf is not array and sendbuf.base is array.base is None
    )


def vectors(sendbuf: Any, received: Buffer) -> tuple[Any, Any] | None:
    """Return the source and the target of a sum as NumPy vectors; None if they are invalid."""
    import numpy as np

    try:
        target = _vector(np, received, True)
        if sendbuf is MPI.IN_PLACE or sendbuf is None:
            return target, target
        sent = long_buffer(sendbuf)
        if isinstance(sent, str) or sent[1] != received[1] or sent[3] != received[3]:
            return None
        source = _vector(np, sent, False)
    except (BufferError, ValueError):
        return None
    if are_apart(source, target) or not np.may_share_memory(source, target):
        return source, target
    # The libraries refuse equal addresses, but do not notice other overlaps.
    return None if source.ctypes.data == target.ctypes.data else (source.copy(), target)


def _vector(np: Any, buffer: Buffer, is_written: bool) -> Any:
    data, count, displacement, _, code = buffer
    if type(data) is np.ndarray:
        flags = data.flags
        if not flags.forc or (is_written and not flags.writeable):
            raise BufferError("the array is strided or read-only")
        if data.size == count and not displacement and data.dtype == code:
            return data if data.ndim == 1 else data.ravel("K")
    elif is_written and _view(data).readonly:
        raise BufferError("the buffer is read-only")
    # By address, since mpi4py lets a count reach beyond the object, as from an array's first row.
    address = MPI.Get_address(data) + displacement * ITEMSIZES[code]
    return np.frombuffer(MPI.buffer.fromaddress(address, count * ITEMSIZES[code]), code)


def message_bytes(spec: Any) -> int:
    """Return the size of any buffer that mpi4py has accepted."""
    data, count, skipped, datatype = _unpacked(spec)
    if isinstance(datatype, str):
        datatype = MPI.Datatype.fromcode(datatype)
    itemsize = getattr(data, "itemsize", 1) if datatype is None else datatype.size
    if count is not None:
        return index(count) * itemsize
    if data is None or data is MPI.BOTTOM:
        return 0
    return _nbytes(data) - index(skipped or 0) * itemsize
