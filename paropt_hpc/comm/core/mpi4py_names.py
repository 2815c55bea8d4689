"""The operations of mpi4py, and errors that show how its other forms are spelled here."""

import sys
from collections.abc import Callable
from functools import wraps
from numbers import Number
from typing import Any, TypeVar, cast

import numpy as np

_F = TypeVar("_F", bound=Callable[..., Any])
_OPS = {"SUM": "sum", "MIN": "min", "MAX": "max", "PROD": "prod"}
_OPS |= {"BAND": "and", "BOR": "or", "BXOR": "xor"}
_OPS_OF_BOOL = _OPS | {"LAND": "and", "LOR": "or", "LXOR": "xor"}
_REDUCE = "allreduce(array) in place, or allreduce(array, out=result)"
_METHODS = {
    "allreduce": _REDUCE,
    "reduce": _REDUCE,
    "iallreduce": "iallreduce(array), and wait() on the request",
    "bcast": "broadcast(array, root)",
    "allgather": "allgather(array, out)",
    "allgatherv": "allgather_bytes(array.view('uint8'))",
    "gather": "gather(array, out, root)",
    "scatter": "scatter(array, out, root)",
    "alltoall": "alltoall(array, out)",
    "alltoallv": "alltoall(array, out, send_counts, recv_counts)",
    "reduce_scatter": "reduce_scatter(array, out)",
    "reduce_scatter_block": "reduce_scatter(array, out)",
    "send": "send(array, dest)",
    "isend": "isend(array, dest)",
    "recv": "recv(array, source)",
    "irecv": "irecv(array, source)",
    "sendrecv": "isend(array, dest), then recv(out, source)",
    "barrier": "barrier()",
    "get_rank": "rank",
    "get_size": "size",
    "split": "split(color, key)",
    "dup": "split(0)",
    "free": "free()",
    "abort": "abort(message, status)",
}


def _mpi() -> Any:
    """Return mpi4py's module if the program has imported it; importing it would start MPI."""
    return sys.modules.get("mpi4py.MPI")


def op_name(op: Any, buffer: object) -> Any:
    """Return the name of an operation of mpi4py; other values are checked later."""
    if isinstance(op, getattr(mpi := _mpi(), "Op", ())):
        known = _OPS_OF_BOOL if str(getattr(buffer, "dtype", "")).endswith("bool") else _OPS
        for theirs, ours in known.items():
            if op == getattr(mpi, theirs):
                return ours
        raise ValueError(
            f"op must be one of MPI.{', MPI.'.join(_OPS)}, or a logical one for an array of bool, "
            f"got {op!r}; for others call the communicator of mpi4py"
        )
    if not isinstance(op, str) and (hasattr(op, "shape") or isinstance(op, list)):
        raise TypeError(f"op must be an operation, got a second buffer; write comm.{_REDUCE}")
    return op


def with_usage_hint(method: _F) -> _F:
    """Add our spelling to the error for arguments that do not fit a method's signature."""

    @wraps(method)
    def call(*arguments: Any, **named: Any) -> Any:
        try:
            return method(*arguments, **named) if named else method(*arguments)
        except TypeError as error:
            if error.__traceback__ and error.__traceback__.tb_next:  # from inside the method
                raise
            raise TypeError(f"{error}; write comm.{_METHODS[method.__name__]}") from None

    return cast("_F", call)


def no_attribute(owner: object, name: str) -> AttributeError:
    """Return the error for an attribute that a communicator lacks."""
    text = f"{type(owner).__name__!r} object has no attribute {name!r}"
    if ours := _METHODS.get(name.lower()):
        text += f"; write comm.{ours}"
    elif name[:1] != "_" and hasattr(getattr(_mpi(), "Intracomm", None), name):
        text += "; call it on the communicator of mpi4py, which you can use beside this one"
    return AttributeError(text)


def is_in_place(given: object) -> bool:
    """Return whether an argument is ``MPI.IN_PLACE``."""
    return given is getattr(_mpi(), "IN_PLACE", ...)


def no_array(name: str, given: object) -> TypeError:
    """Return the error for an argument that is no array."""
    remedy = "pass numpy.array(...); send Python objects by the communicator of mpi4py"
    if is_in_place(given):
        remedy = "reductions are in place without out=; to gather in place pass out[comm.rank]"
    elif hasattr(given, "__cuda_array_interface__"):
        remedy = "copy it to the host and the result back, or use Communicator.allreduce"
    elif isinstance(given, Number):
        remedy = "for one number of each rank write comm.gather_scalars(x), then sum() or max()"
    elif isinstance(given, list | tuple) and given and isinstance(given[0], np.ndarray):
        remedy = "pass one array alone, without counts or an MPI datatype"
    return TypeError(f"{name} must be a numpy.ndarray, got {type(given).__name__}; {remedy}")
