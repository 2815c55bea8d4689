"""Sums of dense and of sparse vectors, in place."""

from typing import Any

from numpy.typing import NDArray

from paropt_hpc.kernels.index_sorting import as_indices
from paropt_hpc.kernels.memory import FLOATS, index_dtype, memory_of
from paropt_hpc.kernels.tensors import takes_tensors

__all__ = ["add", "scatter_add"]


@takes_tensors
def add(out: NDArray[Any], array: NDArray[Any]) -> None:
    """Add `array` to `out` in place.

    Parameters
    ----------
    out : ndarray, shape (n,), float32 or float64
        Overwritten with the sum.
    array : ndarray, shape (n,), dtype of out
        `out` itself, or an array that does not overlap it.
    """
    memory = memory_of(out)
    view = memory.check_array("out", out, FLOATS, writable=True)
    addend = memory.check_array("array", array, (view.dtype,), length=view.size)
    if memory.address(view) != memory.address(addend):
        memory.check_separate("out", view, "array", addend)
    memory.kernels().add(view, addend)


@takes_tensors
def scatter_add(
    dense: NDArray[Any], indices: NDArray[Any], values: NDArray[Any], scale: float = 1
) -> None:
    """Add ``scale * values`` to ``dense[indices]`` in place, in the order given.

    Parameters
    ----------
    dense : ndarray, shape (n,), float32 or float64
        Overwritten with the sum.
    indices : ndarray, shape (k,), ``index_dtype(n)``, int32 or int64
        In [0, n), in any order; every occurrence of an index adds. For arrays on the GPU they must
        be strictly ascending. Signed ones are converted in a copy.
    values : ndarray, shape (k,), dtype of dense
        Added after multiplication by `scale`.
    scale : float
        Converted to the dtype of `dense`; the product is rounded before the sum.
    """
    memory = memory_of(dense)
    view = memory.check_array("dense", dense, FLOATS, writable=True)
    indices = as_indices(indices, view.size)
    k = memory.check_array("indices", indices, (index_dtype(view.size),)).size
    memory.check_array("values", values, (view.dtype,), length=k)
    memory.check_separate("dense", dense, "indices", indices)
    memory.check_separate("dense", dense, "values", values)
    memory.kernels().scatter_add(dense, indices, values, float(scale))
