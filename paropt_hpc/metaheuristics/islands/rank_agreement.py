"""Keeps the ranks of an island on one course, although their arithmetic differs.

Every rank runs the algorithm, and BLAS rounds by processor, library and number of threads. Such
differences show within a few generations, so the ranks compare checksums only after a start, and
after the population has grown. Once they have differed, the ranks compare in every generation, and
take the rows and the state of the first one.
"""

import math
import zlib
from collections.abc import Iterable, Mapping
from numbers import Real
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import broadcast_json
from paropt_hpc.errors import EvaluationError
from paropt_hpc.metaheuristics.algorithms.algorithm import Algorithm, Rows, own_state
from paropt_hpc.metaheuristics.islands.evaluators import DIFFERENT_POPULATIONS

_CHECKS = 5  # generations


class Agreement:
    """Compares the ranks of a group; its methods are collective."""

    def __init__(self) -> None:
        self._checks: float = 0  # generations that are still to be compared
        self._size = 0  # of the largest generation so far

    def distrust(self) -> None:
        """Compare in every generation from now on; local."""
        self._checks = math.inf

    def rows(self, comm: Communicator, x: Rows, keys: list[bytes]) -> tuple[Rows, list[bytes]]:
        """Return the first rank's generation, and the keys of its points in the cache."""
        if len(x) > self._size:
            self._size, self._checks = len(x), max(self._checks, _CHECKS)
        if comm.size == 1 or not self._checks:
            return x, keys
        # The keys of logarithmic variables depend on this function, but seldom show a difference.
        probe = np.exp(np.arange(256) / 7)
        digests = np.array([*map(bytearray, keys)], np.uint8)
        arrays: dict[str, np.ndarray] = {"x": x, "keys": digests, "probe": probe}
        if self._are_equal(comm, arrays.values()):
            return x, keys
        first = _of_first_rank(comm, arrays)
        with comm.raise_on_all_ranks():
            if first["x"].shape != x.shape:
                raise EvaluationError(DIFFERENT_POPULATIONS)
        return first["x"], [*map(bytes, first["keys"])]

    def state(self, comm: Communicator, algorithm: Algorithm) -> None:
        """Give all ranks the first one's state after a generation; it decides about restarts."""
        if comm.size == 1 or not self._checks:
            return
        self._checks -= 1
        own = own_state(algorithm)
        numbers = {name: one for name, one in own.items() if _is_numeric(one)}
        if not self._are_equal(comm, map(np.asarray, numbers.values())):
            first = _of_first_rank(comm, numbers)
            with comm.raise_on_all_ranks():
                if first.get("seed") != numbers.get("seed"):
                    raise EvaluationError(DIFFERENT_POPULATIONS)
                if comm.rank:
                    algorithm.load_state_dict(own | first)

    def _are_equal(self, comm: Communicator, arrays: Iterable[np.ndarray]) -> bool:
        checksum = 0
        for one in arrays:
            checksum = zlib.crc32(np.ascontiguousarray(one).data, checksum)
        if is_different := bool((comm.gather_scalars(checksum) != checksum).any()):
            self.distrust()
        return not is_different


def _is_numeric(value: Any) -> bool:
    return (
        isinstance(value, np.ndarray | np.generic | Real) and np.asarray(value).dtype.kind in "biuf"
    )


def _of_first_rank(comm: Communicator, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arrays and numbers of the first rank; there they are the same objects."""
    arrays = {name: np.asarray(one, order="C") for name, one in values.items() if not comm.rank}
    layout = {name: (one.dtype.str, one.shape) for name, one in arrays.items()}
    layout = broadcast_json(comm, layout)
    sizes = [np.dtype(dtype).itemsize * math.prod(shape) for dtype, shape in layout.values()]
    if not comm.rank:
        comm.broadcast(np.concatenate([one.ravel().view(np.uint8) for one in arrays.values()]))
        return dict(values)
    comm.broadcast(data := np.empty(sum(sizes), np.uint8))
    parts = zip(layout.items(), np.split(data, np.cumsum(sizes)[:-1]), strict=True)
    arrays = {
        name: part.copy().view(dtype).reshape(shape) for (name, (dtype, shape)), part in parts
    }
    return {name: one if one.ndim else one.item() for name, one in arrays.items()}
