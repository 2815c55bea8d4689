"""The two fused passes of a synchronisation of parameters: `select` and `apply`.

All ranks hold the same ``common`` parameters, and each a ``residual`` of changes that it has not
sent yet, both in float32. A rank trains from its *anchor*, ``common - ahead * residual`` rounded to
the dtype of the parameters. Changes are measured from the rounded anchor, so ``common`` keeps what
is too small for 16 bits. Every product is rounded before it is added.

Top-k is exact within each block of `BLOCK` entries, and ties go to the lowest index.
"""

import functools
import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import MessageError
from paropt_hpc.kernels.backend import implementation
from paropt_hpc.kernels.memory import check_array, check_separate
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.kernels.reference.block_sync import BLOCK, record_of

__all__ = [
    "BLOCK",
    "Arrays",
    "CheckedArrays",
    "Code",
    "Rates",
    "apply",
    "pack",
    "reselect",
    "select",
    "unpack",
]

_Bytes = NDArray[np.uint8]
_FLOAT32, _UINT8 = (np.dtype(np.float32),), (np.dtype(np.uint8),)
_PARAMS = (*_FLOAT32, np.dtype(np.float16), np.dtype(ml_dtypes.bfloat16))


class Code(NamedTuple):
    """How blocks are encoded; the size of a message depends on nothing else."""

    #: entries that a whole block keeps, 0 to `BLOCK`; a shorter one keeps its share, rounded up
    kept: int
    #: the format of the entries that are kept, any but float64
    value_type: ValueType

    @whole_numbers
    def entries(self, n: int) -> int:
        """Return how many of n entries are kept."""
        return -(-n * self.kept // BLOCK)

    @whole_numbers
    def nbytes(self, n: int) -> int:
        """Return the size of a message for n entries."""
        return _nbytes(self, n)


# The body of a NamedTuple must not define it.
Code.__new__ = staticmethod(whole_numbers(Code.__new__))  # type: ignore[method-assign]


class Arrays(NamedTuple):
    """Contiguous vectors of one length, which do not overlap."""

    #: float32, float16 or bfloat16; they may begin at any byte, as weights mapped from a file do
    params: Any
    #: the parameters at the time of `select`, in their dtype
    snapshot: Any
    #: float32: the copy of the parameters that is equal on all ranks
    common: Any
    #: float32: the changes that this rank has not sent yet
    residual: Any
    #: float32: the momentum of `common`; None if it has none
    momentum: Any = None


class CheckedArrays(Arrays):
    """`Arrays` that are checked once, when they are made, for a loop that passes them often."""

    def __init__(self, *_: Any, **__: Any) -> None:
        _check(Arrays(*self))


class Rates(NamedTuple):
    """The factors of `apply`."""

    #: weight of each message in the mean: one over the number of ranks
    share: float
    #: `common` moves by this factor times the mean
    rate: float
    #: factor of the momentum of `common`
    momentum: float
    #: as passed to `select`
    ahead: float


@whole_numbers
def select(arrays: Arrays, ahead: float, code: Code, out: _Bytes, seed: int = 0) -> bool:
    """Encode the largest changes into the ``code.nbytes(n)`` bytes of `out`, in one pass.

    ::

        residual += anchor - params
        snapshot = params
        out = quantize(topk(residual))
        residual -= decode(out)

    Parameters
    ----------
    arrays : Arrays
        The parameters and the state of this rank.
    ahead : float
        The share of its residual that a rank applies to its own parameters in advance. It trains
        from the anchor ``common - ahead * residual``.
    code : Code
        How many entries of each block are sent, and in which format.
    out : ndarray, shape (code.nbytes(n),), uint8
        Overwritten with the message.
    seed : int
        The seed of the random rounding of ``qsgd4``.

    Returns
    -------
    bool
        Whether the residual is finite. If not, `out` must not be applied.
    """
    _check(arrays)
    _check_out(out, code, arrays.residual.size)
    return bool(implementation().block_select(*arrays[:4], ahead, code, seed % 2**64, out))


def apply(arrays: Arrays, messages: Sequence[_Bytes], code: Code, rates: Rates) -> None:
    """Apply the messages of all ranks in one pass, and keep the progress since `select`.

    ::

        mean = share * sum(decode(messages))
        momentum = mu * momentum + mean;  mean += mu * momentum       if there is a momentum
        common -= rate * mean
        params = anchor + (params - snapshot)

    Parameters
    ----------
    arrays : Arrays
        Those that were passed to `select`.
    messages : sequence of ndarray, uint8
        The messages of all ranks, this one's included, in the same order on every rank.
    code : Code
        As passed to `select`.
    rates : Rates
        The factors of the formulas above; ``mu`` is its ``momentum``.

    Raises
    ------
    MessageError
        A message is invalid; other blocks than the damaged one may have been applied.
    """
    _check(arrays)
    _check_messages(messages, code, arrays.residual.size)
    implementation().block_apply(*arrays, list(messages), code, rates)


def add(dense: NDArray[np.float32], messages: Sequence[_Bytes], code: Code) -> None:
    """Add the sum of the messages to a vector; raise MessageError as `apply` does."""
    check_array("dense", dense, _FLOAT32, writable=True)
    _check_messages(messages, code, dense.size)
    if len(messages):
        implementation().block_add(dense, list(messages), code)


@whole_numbers
def reselect(
    residual: NDArray[np.float32],
    messages: Sequence[_Bytes],
    code: Code,
    out_code: Code,
    out: _Bytes,
    seed: int = 0,
) -> bool:
    """Add messages to the residual, and move its largest entries to `out`, as `select` does."""
    check_array("residual", residual, _FLOAT32, writable=True)
    _check_out(out, out_code, residual.size)
    add(residual, messages, code)
    return bool(
        implementation().block_select(None, None, None, residual, 0, out_code, seed % 2**64, out)
    )


@whole_numbers
def pack(
    positions: NDArray[np.uint16],
    values: NDArray[np.float32],
    n: int,
    code: Code,
    out: _Bytes,
    seed: int = 0,
) -> None:
    """Encode entries that were selected elsewhere, such as on a GPU, as `select` would.

    `positions` are within their blocks, and ascend in each. `values` become their rounding errors.
    """
    _check_out(out, code, n)
    check_array("positions", positions, (np.dtype(np.uint16),), length=code.entries(n))
    check_array("values", values, _FLOAT32, writable=True, length=code.entries(n))
    implementation().block_pack(positions, values, n, code, seed % 2**64, out)


@whole_numbers
def unpack(message: _Bytes, n: int, code: Code) -> tuple[NDArray[np.uint16], NDArray[np.float32]]:
    """Return the positions within their blocks and the values; raise MessageError if invalid."""
    _check_messages([message], code, n)
    positions, values = np.empty(code.entries(n), np.uint16), np.empty(code.entries(n), np.float32)
    implementation().block_unpack(message, n, code, positions, values)
    return positions, values


@functools.lru_cache(maxsize=4096)
def _nbytes(code: Code, n: int) -> int:
    if not 0 <= code.kept <= BLOCK or code.value_type == ValueType.FLOAT64:
        raise ValueError(f"a block keeps 0 to {BLOCK} entries, of any type but float64, got {code}")
    return n // BLOCK * record_of(BLOCK, code).nbytes + record_of(n % BLOCK, code).nbytes


def _check(arrays: Arrays) -> None:
    if isinstance(arrays, CheckedArrays):
        return
    check_array("params", arrays.params, _PARAMS, writable=True, aligned=False)
    named = list(zip(arrays._fields, arrays[: 4 if arrays.momentum is None else 5], strict=False))
    for name, array in named[1:]:
        dtypes = (arrays.params.dtype,) if name == "snapshot" else _FLOAT32
        check_array(name, array, dtypes, writable=True, length=arrays.params.size)
    for one, other in itertools.combinations(named, 2):
        check_separate(*one, *other)


def _check_out(out: _Bytes, code: Code, n: int) -> None:
    check_array("out", out, _UINT8, writable=True, length=code.nbytes(n))


def _check_messages(messages: Sequence[_Bytes], code: Code, n: int) -> None:
    for message in messages:
        check_array("message", message, _UINT8)
        if message.size != code.nbytes(n):
            raise MessageError(f"{n} entries must take {code.nbytes(n)} bytes, got {message.size}")
