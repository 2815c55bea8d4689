"""States as trees of dictionaries, lists and tuples."""

import copy
from collections.abc import Callable, Iterator, Sequence
from typing import Any

KeyPath = tuple[Any, ...]


def converted(tree: Any, kind: type, convert: Callable[[Any], Any]) -> Any:
    """Return a new tree in which all values of type `kind` are converted."""
    if isinstance(tree, kind):
        return convert(tree)
    if isinstance(tree, dict):
        result = copy.copy(tree)  # keeps its class, and the attributes of a module's state
        for key, value in tree.items():
            result[key] = converted(value, kind, convert)
        return result
    if type(tree) in (list, tuple):
        return type(tree)(converted(value, kind, convert) for value in tree)
    return tree


def rekeyed(tree: Any, convert: Callable[[Any], Any]) -> Any:
    """Return a new tree of plain dictionaries, in which all keys are converted."""
    if isinstance(tree, dict):
        return {convert(key): rekeyed(value, convert) for key, value in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)(rekeyed(value, convert) for value in tree)
    return tree


def leaves(tree: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the keys that lead through nested dictionaries to each value, and the value."""
    if isinstance(tree, dict):
        for key, value in tree.items():
            yield from leaves(value, (*path, key))
    else:
        yield path, tree


def get(tree: Any, path: KeyPath) -> Any:
    """Return the value at a path; raise KeyError if there is none."""
    for key in path:
        tree = tree[key]
    return tree


def put(tree: Any, path: Sequence[Any], value: Any) -> None:
    """Set the value at a path, and make the dictionaries on the way."""
    for key in path[:-1]:
        tree = tree.setdefault(key, {})
    tree[path[-1]] = value
