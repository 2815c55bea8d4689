"""The user's arrays as the one vector that exchanges and gossip work on."""

import math
from collections.abc import Callable
from contextlib import suppress
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import device
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import native_module
from paropt_hpc.train._averager import leaves
from paropt_hpc.train._averager.structure import SAME_AS_FIRST, Structure

Unpack = Callable[[], Any]


class Packing:
    """Learns the structure, shapes and dtypes of `arrays`; call `allocate` before `pack`.

    Attributes
    ----------
    size, dtype, xp
        Of the vector. It is float64 if any array is, and CuPy's if the arrays allow that.
    forms : list of (shape, dtype)
        Of the arrays.
    """

    def __init__(self, arrays: Any, *, on_host: bool) -> None:
        self._structure = Structure(arrays)
        given = self._structure.leaves(arrays, "arrays")
        if not given:
            raise ConfigError(f"expected at least one array, got {str(arrays)[:100]}")
        names = [f"arrays{path}" for path in self._structure.paths]
        views = list(map(leaves.viewed, given, names))
        self.forms = list(map(leaves.form_of, views, names))
        self.has_tensors = any(map(leaves.is_tensor, given))
        # As in NumPy, a float of Python does not widen the arrays beside it.
        widths = [
            t.itemsize for x, (_, t) in zip(given, self.forms, strict=True) if type(x) is not float
        ]
        self.dtype = np.dtype(np.float64 if max(widths, default=8) == 8 else np.float32)
        ends = list(accumulate((math.prod(shape) for shape, _ in self.forms), initial=0))
        self.size, self._places = ends[-1], [slice(*pair) for pair in pairwise(ends)]
        uniform = all(dtype == self.dtype for _, dtype in self.forms)
        self.xp: Any = np
        if uniform and not on_host and all(map(leaves.is_packed_on_gpu, views)):
            with suppress(ConfigError):  # without CuPy they pass through the host
                self.xp = device.cupy()
        native = native_module() if uniform else None
        self._are_like = native.are_like if native else lambda *_: False
        self._try_copy = native.try_copy_arrays if native else lambda *_: False

    def lines(self) -> list[str]:
        """Describe the arrays, for comparisons with other ranks and with a saved state."""
        pairs = zip(self._structure.paths, self.forms, strict=True)
        return [f"arrays{path} of shape {shape} and {dtype}" for path, (shape, dtype) in pairs]

    def allocate(self, empty: Callable[[int, Any], Array]) -> None:
        """Make the vector."""
        self._vector = empty(self.size, self.dtype)
        self._parts = self._cut(self._vector)

    def pack(self, arrays: Any, out: Any) -> tuple[Array, Array, Unpack | None]:
        """Check both, and return a vector with the values of `arrays` and one for the result.

        The first must not be changed unless it is the second. The function then returns the result
        as the user gets it; it is None if that is `out` as it stands.
        """
        if self._structure.is_leaf and self._are_like([arrays, out], 2 * self._parts, True):
            source = arrays.ravel()
            if out is arrays or not np.may_share_memory(arrays, out):
                return source, source if out is arrays else out.ravel(), None
        given = self._structure.leaves(arrays, "arrays")
        sources, plain = self._views(given, "arrays", writable=out is arrays)
        single = len(given) == 1
        source = sources[0].ravel() if single and plain else self._gathered(sources)
        if out is None:
            fresh = self.xp.empty(self.size, self.dtype)
            return source, fresh, lambda: self._rebuilt(fresh, arrays, given, sources is given)
        targets = sources
        if out is not arrays:
            targets, plain = self._views(self._structure.leaves(out, "out"), "out", writable=True)
        if single and plain:
            if targets[0] is sources[0]:
                return source, source, None
            if not np.may_share_memory(source, targets[0]):
                return source, targets[0].ravel(), None
        return source, self._vector, lambda: self._scattered(targets, out)

    def _views(self, given: list[Any], name: str, *, writable: bool) -> tuple[list[Any], bool]:
        """Return checked views, and whether all are laid out like the parts of the vector."""
        if self._are_like(given, self._parts, writable):
            return given, True
        names = [name + path for path in self._structure.paths]
        views = list(map(leaves.viewed, given, names))
        plain = self._are_like(views, self._parts, writable)
        for leaf, view, path, expected in zip(given, views, names, self.forms, strict=True):
            if not plain and (found := leaves.form_of(view, path)) != expected:
                raise ConfigError(
                    f"{path} has the shape {found[0]} and {found[1]}, expected {expected[0]} and "
                    f"{expected[1]} {SAME_AS_FIRST}"
                )
            if self.xp is not np and not leaves.is_packed_on_gpu(view):
                raise ConfigError(f"{path} must be contiguous on the current GPU {SAME_AS_FIRST}")
            if writable:
                leaves.check_writable(leaf, view, path)
        return views, plain

    def _cut(self, vector: Array) -> list[Array]:
        pairs = zip(self._places, self.forms, strict=True)
        return [
            vector[at] if len(shape) == 1 else vector[at].reshape(shape) for at, (shape, _) in pairs
        ]

    def _gathered(self, views: list[Any]) -> Array:
        if not self._try_copy(views, self._parts):
            for view, part in zip(views, self._parts, strict=True):
                leaves.read(view, part)
        return self._vector

    def _scattered(self, views: list[Any], out: Any) -> Any:
        if not self._try_copy(self._parts, views):
            for part, view in zip(self._parts, views, strict=True):
                leaves.write(part, view)
        return out

    def _rebuilt(self, fresh: Array, arrays: Any, given: list[Any], all_numpy: bool) -> Any:
        parts = self._cut(fresh)
        made = iter(parts) if all_numpy else map(leaves.like, parts, given)
        return self._structure.rebuilt(arrays, made)
