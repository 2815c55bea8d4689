"""Nested lists, tuples and dicts as a flat list of their leaves, and back."""

from collections.abc import Iterator, Mapping
from copy import copy
from typing import Any

from paropt_hpc.errors import ConfigError
from paropt_hpc.train._averager.leaves import FOR_MODULES

SAME_AS_FIRST = "as in the first call; make another Averager for other arrays"


class Structure:
    """The containers of `tree`. None stands for no array, as in JAX and for PyTorch's gradients.

    Attributes
    ----------
    paths : list of str
        Of the leaves, such as ``['layer'][0]``. Keys are sorted, since ranks may insert them in
        different orders.
    """

    def __init__(self, tree: Any, path: str = "") -> None:
        self._path, self._keys = path, _keys_of(tree)
        self.is_leaf = self._keys is None and tree is not None
        keys = sorted(tree, key=repr) if isinstance(tree, Mapping) else self._keys or ()
        self._children = {key: Structure(tree[key], f"{path}[{key!r}]") for key in keys}
        children = self._children.values()
        self._is_flat = all(child.is_leaf for child in children)
        self.paths: list[str] = [path] if self.is_leaf else [p for c in children for p in c.paths]

    def leaves(self, tree: Any, name: str) -> list[Any]:
        """Return the leaves of a tree with this structure; `name` is for errors."""
        if self.is_leaf:
            return [tree]
        if _keys_of(tree) != self._keys or (self._keys is None and tree is not None):
            if hasattr(tree, "named_buffers"):
                raise ConfigError(f"{name}{self._path} is a module; {FOR_MODULES}")
            found = _described(_keys_of(tree)) or type(tree).__name__
            expected = _described(self._keys) or "None"
            raise ConfigError(f"{name}{self._path} is {found}, expected {expected} {SAME_AS_FIRST}")
        if self._is_flat:
            return [tree[key] for key in self._children]
        return [x for key, child in self._children.items() for x in child.leaves(tree[key], name)]

    def rebuilt(self, tree: Any, leaves: Iterator[Any]) -> Any:
        """Return containers of the types and orders of `tree` that hold these leaves."""
        if self._keys is None:
            return next(leaves) if self.is_leaf else None
        if self._is_flat:
            items = dict(zip(self._children, leaves, strict=False))
        else:
            items = {key: one.rebuilt(tree[key], leaves) for key, one in self._children.items()}
        kind: Any = type(tree)
        if isinstance(tree, dict):
            (made := copy(tree)).update(items)
            return made
        if isinstance(tree, Mapping):
            return kind({key: items[key] for key in tree})
        return getattr(kind, "_make", kind)(items.values())  # `_make` is a named tuple's


def _keys_of(tree: Any) -> range | set[Any] | None:
    if isinstance(tree, (list, tuple)):
        return range(len(tree))
    return set(tree) if isinstance(tree, Mapping) else None


def _described(keys: range | set[Any] | None) -> str:
    if isinstance(keys, set):
        return f"a dict with the keys {', '.join(sorted(map(repr, keys)))[:300]}"
    return "" if keys is None else f"a sequence of length {len(keys)}"
