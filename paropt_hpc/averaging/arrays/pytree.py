"""Nested lists, tuples, dicts and JAX's trees as a flat list of their leaves, and back."""

import sys
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from copy import copy
from itertools import count
from typing import Any

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.averaging.arrays.leaves import FOR_MODULES
from paropt_hpc.errors import ConfigError

SAME_AS_FIRST = (
    "as in the first call; make another Averager for other arrays, or call "
    "Communicator.allreduce, which takes any shape"
)
_MAX_DEPTH = 64  # of containers in containers; each level takes a few of Python's 1,000 frames


class Parameters(dict[str, Any]):
    """A module's parameters by name. Frozen ones are None, and later calls may leave them out."""


@renamed_attributes(_path="path", _definition="definition")
class Structure:
    """The containers of `tree`. None is a leaf, since another rank or call may have an array there.

    Attributes
    ----------
    paths : list of str
        Of the leaves, such as ``['layer'][0]``. Keys are sorted, since ranks may insert them in
        different orders.
    """

    _optional: frozenset[str] = frozenset()

    def __init__(self, tree: Any, path: str = "", depth: int = 0) -> None:
        if depth > _MAX_DEPTH:
            raise ConfigError(
                f"arrays{path[:60]}... is nested more than {_MAX_DEPTH} containers deep, expected "
                "an array; remove any container that contains itself, or pass a flat list"
            )
        self.path, self._keys = path, _keys_of(tree)
        self.is_leaf = self._keys is None
        if isinstance(tree, Parameters):
            self._optional = frozenset(key for key, one in tree.items() if one is None)
        keys = sorted(tree, key=repr) if isinstance(tree, Mapping) else self._keys or ()
        self._adopt({key: structure_of(tree[key], f"{path}[{key!r}]", depth + 1) for key in keys})

    def _adopt(self, children: dict[Any, "Structure"]) -> None:
        self.children = children
        self._is_flat = all(child.is_leaf for child in children.values())
        below = [path for child in children.values() for path in child.paths]
        self.paths: list[str] = [self.path] if self.is_leaf else _distinct(below)

    def require(self, paths: Container[str]) -> None:
        """Refuse later dicts that lack these paths: an unfrozen parameter must not count as 0."""
        self._optional = frozenset(k for k in self._optional if self.children[k].path not in paths)

    def leaves(self, tree: Any, name: str) -> list[Any]:
        """Return the leaves of a tree with this structure; `name` is for errors."""
        if self.is_leaf:
            return [tree]
        if self._optional and isinstance(tree, Mapping):
            tree = {**dict.fromkeys(self._optional), **tree}
        if _keys_of(tree) != self._keys:
            raise self._mismatch(tree, name, _described(self._keys))
        if self._is_flat:
            return tree.copy() if type(tree) is list else [tree[key] for key in self.children]
        return [x for key, child in self.children.items() for x in child.leaves(tree[key], name)]

    def rebuilt(self, tree: Any, leaves: Iterator[Any], in_place: bool = False) -> Any:
        """Return containers of the types and orders of `tree` that hold these leaves.

        With `in_place` they are those of `tree`, unless an immutable one would have to change.
        """
        if self.is_leaf:
            return next(leaves)
        if self._is_flat:
            items = dict(zip(self.children, leaves, strict=False))
            if self._optional:
                items = {key: items[key] for key in tree}
        else:
            children = self.children.items()
            items = {key: one.rebuilt(tree[key], leaves, in_place) for key, one in children}
        if in_place:
            changed = [key for key, item in items.items() if item is not tree[key]]
            if not changed or isinstance(tree, (list, dict)):
                for key in changed:
                    tree[key] = items[key]
                return tree
        kind: Any = type(tree)
        if isinstance(tree, dict):
            made = copy(tree)
            for key, item in items.items():  # the `update` of a Counter would add
                made[key] = item
            return made
        if isinstance(tree, Mapping):
            return kind({key: items[key] for key in tree})
        return getattr(kind, "_make", kind)(items.values())  # `_make` is a named tuple's

    def _mismatch(self, tree: Any, name: str, expected: str) -> ConfigError:
        name += self.path
        if hasattr(tree, "named_buffers"):
            return ConfigError(f"{name} is a module; {FOR_MODULES}")
        if tree is None:
            return ConfigError(f"{name} is None, expected {expected}; pass None for each array")
        found = _described(_keys_of(tree)) or type(tree).__name__
        return ConfigError(f"{name} is {found}, expected {expected} {SAME_AS_FIRST}")


class _Registered(Structure):
    """An object that JAX takes apart. Its static fields may change between calls."""

    def __init__(self, tree: Any, path: str) -> None:
        found, self.definition = _flattened(tree)
        self.path, self._keys, self.is_leaf = path, range(len(found)), False
        self._names = _leaf_names(tree)
        self._expected = f"a {type(tree).__name__} with {', '.join(self._names)[:300]}"
        self._adopt({i: structure_of(x, path + self._names[i]) for i, x in enumerate(found)})

    def leaves(self, tree: Any, name: str) -> list[Any]:
        found, definition = _flattened(tree)
        if definition != self.definition and _leaf_names(tree) != self._names:
            raise self._mismatch(tree, name, self._expected)
        return super().leaves(found, name)

    def rebuilt(self, tree: Any, leaves: Iterator[Any], in_place: bool = False) -> Any:
        found, definition = _flattened(tree)
        return definition.unflatten(super().rebuilt(found, leaves, in_place))


def structure_of(tree: Any, path: str = "", depth: int = 0) -> Structure:
    """Return the structure, by JAX's registry only where that of a plain container would not do.

    The order of the arrays, and with it a saved state, then does not depend on importing JAX.
    """
    plain, jax = Structure(tree, path, depth), sys.modules.get("jax")
    if not jax or tree is None or type(tree) in (list, tuple, dict):
        return plain
    try:
        if jax.tree_util.all_leaves([tree]):
            return plain
        registered = _Registered(tree, path)
    except (TypeError, ValueError):  # JAX cannot sort keys of several types
        return plain
    if plain.is_leaf or len(plain.paths) != len(registered.paths):
        return registered
    try:
        rebuilt = plain.rebuilt(tree, iter(plain.leaves(tree, "arrays")))
        return plain if _flattened(rebuilt)[1] == registered.definition else registered
    except (AttributeError, TypeError, ValueError):  # a constructor with other arguments
        return registered


def _distinct(paths: list[str]) -> list[str]:
    """Add a number to repeated paths: keys such as tensors can differ, yet print alike."""
    seen: defaultdict[str, Iterator[int]] = defaultdict(count)
    return [f"{path}#{number}" if (number := next(seen[path])) else path for path in paths]


def _flattened(tree: Any) -> Any:
    return sys.modules["jax"].tree_util.tree_flatten(tree, lambda node: node is None)


def _leaf_names(tree: Any) -> list[str]:
    trees = sys.modules["jax"].tree_util
    pairs = trees.tree_leaves_with_path(tree, lambda node: node is None)
    return [trees.keystr(keys) for keys, _ in pairs]


def _keys_of(tree: Any) -> range | set[Any] | None:
    if isinstance(tree, (list, tuple)):
        return range(len(tree))
    return set(tree) if isinstance(tree, Mapping) else None


def _described(keys: range | set[Any] | None) -> str:
    if isinstance(keys, set):
        return f"a dict with the keys {', '.join(sorted(map(repr, keys)))[:300]}"
    return "" if keys is None else f"a sequence of length {len(keys)}"
