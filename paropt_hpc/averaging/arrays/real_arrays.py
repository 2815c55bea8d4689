"""The leaves of a call, which may be None, numbers or complex, as the real arrays to pack."""

from functools import cached_property
from types import NoneType
from typing import Any

import numpy as np

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.averaging.arrays import leaves
from paropt_hpc.averaging.arrays.pytree import SAME_AS_FIRST, Structure
from paropt_hpc.averaging.arrays.specs import ArraySpec, ArraySpecs, spec_of
from paropt_hpc.errors import ConfigError

_NUMBERS = int, float, complex, np.generic  # bfloat16 is no np.number


@renamed_attributes(forms="specs")
class RealArrays:
    """Which leaves of a structure have a part of the vector, and their specs.

    Attributes
    ----------
    active, vacant : list of int
        The leaves that have a part of the vector, and those that have always been None.
    specs : dict
        Of the active ones.
    are_plain : bool
        Whether all are active and real.
    """

    def __init__(self, structure: Structure, known: ArraySpecs) -> None:
        self.structure, paths = structure, structure.paths
        self.active = [i for i, path in enumerate(paths) if path in known]
        self.vacant = [i for i, path in enumerate(paths) if path not in known]
        self.specs = {path: known[path] for path in paths if path in known}
        self._complex = {i: path for i, path in enumerate(self.specs) if known[path].is_complex}
        self.are_plain = not self.vacant and not self._complex

    @cached_property
    def scalars(self) -> list[tuple[int, ArraySpec]]:
        """The active leaves without axes, by their position among the active ones."""
        return [(i, form) for i, form in enumerate(self.specs.values()) if not form.shape]

    @cached_property
    def vacant_keys(self) -> list[Any]:
        """The keys of the outermost container under which there has never been an array."""
        children = self.structure.children.items()
        return [key for key, one in children if self.specs.keys().isdisjoint(one.paths)]

    def has_new_arrays(self, given: list[Any]) -> bool:
        """Return whether a vacant leaf has become an array."""
        return bool(self.vacant) and any(given[i] is not None for i in self.vacant)

    def arrays(self, given: list[Any]) -> list[Any]:
        """Return the active leaves, with new zeros in place of None, and numbers as floats."""
        found = [given[i] for i in self.active] if self.vacant else given
        for i, form in self.scalars:
            if isinstance(found[i], _NUMBERS) and (new := _fitted(found[i], form)) is not found[i]:
                found = [*found[:i], new, *found[i + 1 :]]
        if NoneType not in set(map(type, found)):
            return found
        pairs = zip(found, self.specs.values(), strict=True)
        return [form.zeros() if one is None else one for one, form in pairs]

    def writable(self, targets: list[Any]) -> list[Any]:
        """Return the result of `arrays` with an array for each number in a container."""
        for i, _ in () if self.structure.is_leaf else self.scalars:
            if isinstance(targets[i], _NUMBERS):
                targets = [*targets[:i], np.array(targets[i]), *targets[i + 1 :]]
        return targets

    def real(self, arrays: list[Any], name: str) -> list[Any]:
        """Return the result of `arrays` with views of floats in place of complex ones."""
        found = arrays.copy()
        for i, path in self._complex.items():
            own, form = spec_of(arrays[i], name + path), self.specs[path]
            if own[:2] != form[:2]:
                raise ConfigError(
                    f"{name}{path} has the shape {own.shape} and {own.dtype}, expected "
                    f"{form.shape} and {form.dtype} {SAME_AS_FIRST}"
                )
            found[i] = leaves.as_pairs(arrays[i], name + path)
        return found

    def results(self, real: list[Any], like: list[Any]) -> list[Any]:
        """Return all leaves, from the new results for the active ones."""
        for i in self._complex:
            real[i] = leaves.from_pairs(real[i], like[i])
        return self._spread(real, [None] * len(self.structure.paths))

    def written(self, real: list[Any], arrays: list[Any], out: list[Any]) -> list[Any]:
        """Complete the leaves `out`, whose `real` views have received the result."""
        for i in self._complex:
            if leaves.is_conjugated(arrays[i]):
                arrays[i].detach().copy_(leaves.from_pairs(real[i], arrays[i]))
        for i in self.vacant:
            if out[i] is not None:
                _clear(out[i], "out" + self.structure.paths[i])
        is_complete = arrays is out or all(out[i] is not None for i in self.active)
        for i, form in self.scalars:
            old = out[self.active[i]]
            if isinstance(old, _NUMBERS) or (old is None and form.library == "float"):
                has_dtype = isinstance(old, np.generic) and not leaves.is_plain_number(old)
                arrays[i] = arrays[i][()] if has_dtype else arrays[i].item()
                is_complete = False
        return out if is_complete else self._spread(arrays, out.copy())

    def _spread(self, arrays: list[Any], into: list[Any]) -> list[Any]:
        for i, one in zip(self.active, arrays, strict=True):
            into[i] = one
        return into


def _fitted(number: Any, form: ArraySpec) -> Any:
    """Convert a number to the dtype of its place, unless both have a precision of their own."""
    if form.library == "float" and isinstance(number, (np.float32, np.float16)):
        return float(number)
    if not leaves.is_plain_number(number):
        return number
    return float(number) if form.dtype == "float64" else np.dtype(form.dtype).type(number)


def _clear(leaf: Any, name: str) -> None:
    view = leaves.viewed(leaf, name)
    leaves.check_writable(leaf, view, name)
    leaves.write(np.zeros(view.shape, np.float32), view)
