"""Select the entries of a gradient that are sent, and keep the rest as the residual.

`select` takes exactly the k largest magnitudes, `threshold` all that reach a bound. `random` draws
positions that are the same on all ranks, without communication.
"""

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.kernels.gpu import module as gpu
from paropt_hpc.kernels.memory import ALL_FLOATS, check_counts, checked_out, index_dtype, memory_of
from paropt_hpc.kernels.rng import philox
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = ["Hint", "Selection", "random", "select", "threshold"]


class Selection(NamedTuple):
    """The selected entries of a vector."""

    #: positions, shape (k,), strictly ascending, uint32 for n <= 2**32, else uint64
    indices: NDArray[Any]
    #: entries at these positions, shape (k,), dtype of the gradient
    values: NDArray[Any]
    #: how many of all n entries are infinite or NaN
    nonfinite: int


class Hint:
    """The threshold that the last `select` found, from which the next one starts.

    The magnitude of the k-th largest entry changes little from step to step. Pass the same hint to
    every `select` of one gradient buffer to save the search for it. The result never depends on the
    hint, so checkpoints do not contain it. A misleading hint only costs time; a hint for another
    length, k or dtype is ignored. On a GPU hints are not used.
    """

    __slots__ = ("words",)

    def __init__(self) -> None:
        self.words = np.zeros(5, np.uint64)  # Hint of csrc/kernels/topk/topk.hpp


@takes_tensors
def select(
    gradient: NDArray[Any],
    k: int,
    residual: NDArray[Any] | None = None,
    *,
    out: tuple[NDArray[Any], NDArray[Any]] | None = None,
    hint: Hint | None = None,
) -> Selection:
    """Select the k entries of largest magnitude of a gradient, or of gradient + residual.

    With a residual, the same pass does error feedback. It selects from
    ``acc = residual + gradient``, and overwrites the residual by acc with 0 at the selected
    entries. Residual and selected entries add up to acc, bitwise (a residual that starts at 0
    never gets -0).

    Magnitudes are ordered by the bit pattern without its sign, read as an unsigned integer: NaN is
    above infinity, infinity above every number, and -0 equals 0. The lowest index wins a tie.
    Result and residual do not depend on backend, instruction set or number of threads. The only
    exception is the bit pattern of a sum of two NaNs.

    Parameters
    ----------
    gradient : ndarray, shape (n,), float32, float64, float16 or bfloat16
        Never modified.
    k : int
        Number of entries to select, 0 to n.
    residual : ndarray, shape (n,), dtype of gradient, optional
        Overwritten. Must not overlap gradient.
    out : (indices, values), optional
        Arrays of at least k entries to write to; the result then holds views of their first k.
    hint : Hint, optional
        The hint of the last call for this gradient buffer; updated for the next one.

    Returns
    -------
    Selection
        Indices, values, and the count of non-finite entries.

    Notes
    -----
    The input is read once. A sample, or the hint, gives a bound that slightly more than k entries
    reach, and the k largest are selected among those. Ties, constant vectors and misleading bounds
    cost time, never exactness. The workspace holds 2k entries and 1 MB per thread; the calling
    thread keeps it for its next call.
    """
    if hint is not None and not isinstance(hint, Hint):
        raise TypeError(f"hint must be a Hint, got {type(hint).__name__}")
    if type(gradient) is not np.ndarray and out is not None and (cuda := gpu.fast_path(gradient)):
        nonfinite = cuda.try_topk(gradient, residual, k, *out)
        if nonfinite is not None:
            return Selection(*out, nonfinite)
    memory = memory_of(gradient)
    view = memory.check_array("gradient", gradient, ALL_FLOATS)
    n, k = check_counts(view.size, k)
    dtype = view.dtype
    if residual is not None:
        memory.check_array("residual", residual, (dtype,), writable=True, length=n)
        memory.check_separate("residual", residual, "gradient", gradient)
    if out is None:
        indices, values = memory.empty(k, index_dtype(n)), memory.empty(k, dtype)
    else:
        indices, values = checked_out(
            memory, out, n, k, dtype, gradient=gradient, residual=residual
        )
    words = None if hint is None else hint.words
    nonfinite = memory.kernels().topk(gradient, residual, k, indices, values, words)
    return Selection(indices, values, nonfinite)


@takes_tensors
def threshold(
    gradient: NDArray[Any], threshold: float, residual: NDArray[Any] | None = None
) -> Selection:
    """Select all entries of gradient, or of gradient + residual, of at least this magnitude.

    Parameters
    ----------
    gradient : ndarray, shape (n,), float32, float64, float16 or bfloat16
        Never modified.
    threshold : float
        At least 0; converted to the dtype of gradient. NaN entries are always selected.
    residual : ndarray, shape (n,), dtype of gradient, optional
        Overwritten as by `select`.

    Returns
    -------
    Selection
        Indices, values, and the count of non-finite entries.
    """
    memory = memory_of(gradient)
    view = memory.check_array("gradient", gradient, ALL_FLOATS)
    n, _ = check_counts(view.size)
    if not threshold >= 0:
        raise ValueError(f"threshold must be at least 0, got {threshold}")
    dtype = view.dtype
    if residual is not None:
        memory.check_array("residual", residual, (dtype,), writable=True, length=n)
        memory.check_separate("residual", residual, "gradient", gradient)
    with np.errstate(over="ignore"):
        from paropt_hpc.kernels.reference import keys

        key = int(keys(np.array([threshold], dtype))[0])
    return Selection(*memory.kernels().reach(gradient, residual, key))


@whole_numbers
def random(n: int, k: int, seed: int, *ids: int) -> NDArray[Any]:
    """Draw k of n positions uniformly at random, without replacement.

    The same arguments give the same positions on every rank and machine, so that they need not be
    sent.

    Parameters
    ----------
    n, k : int
        Length of the vector, and the number of positions.
    seed, ids : int
        Identify the draw, for instance by the step; see `paropt_hpc.kernels.rng.philox`.

    Returns
    -------
    ndarray, shape (k,), dtype ``index_dtype(n)``
        Strictly ascending.
    """
    n, k = check_counts(n, k)
    words = philox(seed, "random-k", *ids).bit_generator
    wanted = min(k, n - k)  # draw the positions selected or those left out, whichever are fewer
    drawn = np.empty(0, np.uint64)
    while True:
        distinct, first = np.unique(drawn, return_index=True)
        if distinct.size >= wanted:
            break
        # The bias of the remainder is at most n / 2**64. Raw words are the same in every NumPy.
        more = words.random_raw(wanted - distinct.size + 16)
        drawn = np.concatenate([drawn, more % np.uint64(n)])
    chosen = np.sort(drawn[np.sort(first)[:wanted]]).astype(index_dtype(n))
    if wanted == k:
        return chosen
    return np.setdiff1d(np.arange(n, dtype=chosen.dtype), chosen, assume_unique=True)
