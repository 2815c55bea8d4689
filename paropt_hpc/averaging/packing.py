"""The user's arrays as the one vector that exchanges and gossip work on."""

import math
import sys
from collections import Counter
from collections.abc import Callable
from functools import cached_property, partial
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from paropt_hpc._deprecation import without_underscore
from paropt_hpc.averaging import leaves
from paropt_hpc.averaging.structure import SAME_AS_FIRST
from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.backend import native_module

Unpack = Callable[[], Any]
# An array, or a list of its consecutive pieces: contiguous NumPy vectors, none of them empty.
Vector = Any
Packed = tuple[Vector, Vector, Unpack | None]

# Arrays that are shorter on average are copied faster than they are handled one by one.
_MIN_ENTRIES = 8192


@without_underscore("paths", "is_uniform")
class Packing:
    """Learns the shapes and dtypes of real arrays, which errors name by their `paths`.

    Attributes
    ----------
    size, dtype
        Of the vector. It is float64 if any array is.
    xp : module
        In which an exchange keeps its state.
    forms : list of (shape, dtype)
        Of the arrays.
    has_lost_layout : bool
        Whether the new result of a tensor has had its axes in another order.
    """

    xp: Any = np
    is_on_host = True  # then arrays on a GPU are copied one by one

    def __init__(self, given: list[Any], paths: list[str]) -> None:
        self.paths, self.has_lost_layout = paths, False
        names = [f"arrays{path}" for path in self.paths]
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
        native = native_module() if uniform else None
        self._are_like = native.are_like if native else lambda *_: False
        self._try_copy = native.try_copy_arrays if native else lambda *_: False
        self._are_apart = native.are_apart if native else lambda *_: False
        converts = uniform or self.dtype == np.float32
        self._native, self.is_uniform = native_module() if converts else None, uniform
        # The shapes and the dtypes of the arrays, without their memory.
        self._models = [np.broadcast_to(dtype.type(0), shape) for shape, dtype in self.forms]
        self._has_plain_tensors = self.has_tensors and self._are_like(views, self._models, False)
        self._is_vector = len(self.forms[0][0]) == 1
        self._are_large = len(given) > 1 and self.size >= _MIN_ENTRIES * len(given)

    def allocate(self, empty: Callable[[int, Any], Array]) -> None:
        """Make the vector now, in other memory than it would get at its first use."""
        self._vector = empty(self.size, self.dtype)

    @cached_property
    def _vector(self) -> Array:
        return np.empty(self.size, self.dtype)

    @cached_property
    def _parts(self) -> list[Array]:
        return self._cut(self._vector)

    def direct(self, array: Any, out: Any) -> tuple[Array, Array] | None:
        """Return a single array and its `out` as vectors, if a step can use them as they are."""
        if out is array and self._is_vector and self._are_like([out], self._models, True):
            return out, out
        if self._are_like([array, out], 2 * self._models, True):
            source = array.ravel()
            if out is array or not np.may_share_memory(array, out):
                return source, source if out is array else out.ravel()
        return None

    def planned_mean(self) -> Callable[[Vector, Vector], None] | None:
        """Return the exact mean of the results of `pack`, if it can follow a plan on GPUs."""
        return None

    def always_copies(self, lists: bool) -> bool:
        """Return whether `pack` copies the arrays whatever their layout."""
        return not self.is_uniform or not (len(self.forms) == 1 or (lists and self._are_large))

    def pack(
        self, given: list[Any], out: list[Any] | None, lists: bool = False, copy: bool = False
    ) -> Packed:
        """Check both, and return a vector with the values of `given` and one for the result.

        The first must not be changed unless it is the second, or a `copy`. The function then
        completes `out`, or returns the new arrays; it is None if nothing is left to do. With
        `copy`, nothing reaches `out` before that.

        With `lists`, both may be lists of views of the user's arrays; that can differ between ranks
        and calls. A piece of the result overlaps nothing, except that it may be its own source.
        """
        if (copy or self.always_copies(lists)) and (packed := self.pack_natively(given, out)):
            return packed
        sources, plain = self._views(given, "arrays", writable=out is given)
        plain = plain and not copy
        lists = lists and plain and self._are_large
        if out is None:
            self.has_lost_layout |= not plain and any(map(leaves.is_permuted, given))
            parts = self._cut(fresh := np.empty(self.size, self.dtype))
            unpack: Unpack = partial(
                list, parts if sources is given else map(leaves.like, parts, given)
            )
            if lists:
                return _pieces(sources), _pieces(parts), unpack
            return self._gathered(sources, plain), fresh, unpack
        targets, plain_out = sources, plain
        if out is not given:
            targets, plain_out = self._views(out, "out", writable=True)
        if lists and plain_out:
            read = _pieces(sources)
            written = read if out is given else _pieces(targets)
            if self._are_apart(read, written):
                return read, written, None
        source = self._gathered(sources, plain)
        if len(given) == 1 and plain_out and not copy:
            if targets[0] is sources[0]:
                return source, source, None
            if not np.may_share_memory(source, targets[0]):
                return source, targets[0].ravel(), None
        return source, self._vector, lambda: self._scattered(targets, out)

    def pack_natively(self, given: list[Any], out: list[Any] | None) -> Packed | None:
        """Copy C-ordered arrays on the host by one call: a view of a small tensor takes longer."""
        if not (read := self._locate(given, out is given)):
            return None
        if out is None:
            read.gather(vector := self._vector)
            if np.ndarray not in map(type, given):
                return vector, vector, partial(self._new_tensors, given)
            fresh = np.empty(self.size, self.dtype)
            return vector, fresh, partial(self._new_arrays, fresh, given)
        if not (written := read if out is given else self._locate(out, True)):
            return None
        read.gather(vector := self._vector)
        return vector, vector, partial(written.scatter, vector)

    def _locate(self, given: list[Any], writable: bool) -> Any:
        torch = sys.modules.get("torch")
        return self._native and self._native.locate_arrays(given, self._models, writable, torch)

    def _new_arrays(self, fresh: Array, given: list[Any]) -> list[Any]:
        if self._are_like(given, self._models, False):
            return self._cut(fresh)
        return list(map(leaves.like, self._cut(fresh), given))

    def _new_tensors(self, given: list[Any]) -> list[Any]:
        """Copy the vector. Views of one tensor are made faster, but each would be saved whole."""
        torch = sys.modules["torch"]
        if self.is_uniform:
            self._locate(parts := self._empty_parts(), True).scatter(self._vector)
            return list(map(torch.from_numpy, parts))
        made = [torch.empty_like(one, memory_format=torch.contiguous_format) for one in given]
        self._locate(made, True).scatter(self._vector)
        return made

    def _empty_parts(self) -> list[Array]:
        """Return rows of a new block for each shape, which NumPy makes faster than slices."""
        shapes, numbers = self._blocks
        blocks = [np.empty(shape, self.dtype) for shape in shapes]
        rows = [iter(one) if one.ndim > 1 else map(np.array, one) for one in blocks]
        return [next(rows[i]) for i in numbers]

    @cached_property
    def _blocks(self) -> tuple[list[tuple[int, ...]], list[int]]:
        """The shapes of those blocks, and the number of each array's block."""
        counts = Counter(shapes := [shape for shape, _ in self.forms])
        numbers = {shape: i for i, shape in enumerate(counts)}
        return [(n, *shape) for shape, n in counts.items()], [numbers[one] for one in shapes]

    def needs_no_copy(self, arrays: list[Any]) -> bool:
        """Return whether the layout of these arrays lets `pack` return lists of views."""
        views, plain = self._views(arrays, "arrays", writable=False)
        return plain and self._are_large and self._are_apart(pieces := _pieces(views), pieces)

    def joined(self, arrays: Any) -> Array:
        """Return the arrays as one vector, which must not be changed and may be a view."""
        views, plain = self._views(arrays, "arrays", writable=False)
        if plain and self._are_large:
            return np.concatenate(_pieces(views))
        return self._gathered(views, plain)

    def pieces_of(self, vector: Array) -> list[Array]:
        """Return the list that `pack` would give in place of a vector."""
        return [vector[at] for at in self._places if at.start < at.stop]

    def through_vector(
        self, step: Callable[[Array, Array], None], source: Vector, target: Vector
    ) -> None:
        """Call a function that takes no lists with the results of `pack`."""
        if not isinstance(source, list):
            step(source, target)
            return
        self._try_copy(source, pieces := self.pieces_of(self._vector))
        step(self._vector, self._vector)
        self._try_copy(pieces, target)

    def _views(self, given: list[Any], name: str, *, writable: bool) -> tuple[list[Any], bool]:
        """Return checked views, and whether all are laid out like the parts of the vector."""
        if self._are_like(given, self._models, writable):
            return given, True
        if self._has_plain_tensors:
            views = leaves.tensor_views(given)
            if self._are_like(views, self._models, writable):
                return views, True
        names = [name + path for path in self.paths]
        views = list(map(leaves.viewed, given, names))
        plain = self._are_like(views, self._models, writable)
        for leaf, view, path, expected in zip(given, views, names, self.forms, strict=True):
            if not plain and (found := leaves.form_of(view, path)) != expected:
                raise ConfigError(
                    f"{path} has the shape {found[0]} and {found[1]}, expected {expected[0]} and "
                    f"{expected[1]} {SAME_AS_FIRST}"
                )
            if writable:
                leaves.check_writable(leaf, view, path)
        return views, plain

    def _cut(self, vector: Array) -> list[Array]:
        pairs = zip(self._places, self.forms, strict=True)
        return [
            vector[at] if len(shape) == 1 else vector[at].reshape(shape) for at, (shape, _) in pairs
        ]

    def _gathered(self, views: list[Any], plain: bool) -> Array:
        if plain and len(views) == 1:
            return views[0].ravel()
        if not self._try_copy(views, self._parts):
            for view, part in zip(views, self._parts, strict=True):
                leaves.read(view, part)
        return self._vector

    def _scattered(self, views: list[Any], out: Any) -> Any:
        if not self._try_copy(self._parts, views):
            for part, view in zip(self._parts, views, strict=True):
                leaves.write(part, view)
        return out


def _pieces(views: list[Array]) -> list[Array]:
    return [one.ravel() for one in views if one.size]
