"""A user's state as a tree, whose nodes have names such as ``state['w'][0].bias``."""

import ast
import json
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from types import FunctionType
from typing import Any

from paropt_hpc.averaging.arrays.leaves import is_jax
from paropt_hpc.averaging.arrays.pytree import Structure, structure_of
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, described
from paropt_hpc.errors import ConfigError

_PLAIN = list, tuple, dict
_NUMBERS = float, int
MAX_DEPTH = 100  # of containers, so that functions may recurse over a state

_QUOTED = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
_STEP = re.compile(rf"""(?:\[(?:{_QUOTED}|[^]'"])*\]|\.?\w+)(?:#\d+)?|.+""", re.DOTALL)
# NumPy's scalars print with their type, and JAX has its own words for a position.
_WRAPPED = re.compile(rf"({_QUOTED})|np\.\w+\(({_QUOTED}|[^()]*)\)|<flat index (\d+)>")
_POSITION = re.compile(r"\[(0|[1-9][0-9]{0,17})\]")
_MAX_LISTED = 8


@dataclass
class Node:
    """A value in a state."""

    name: str
    value: Any
    kind: str = ""  # of a container: "list", "tuple", "dict", or "tree" if only JAX takes it apart
    children: dict[Any, "Node"] = field(default_factory=dict)
    rebuild: Callable[[dict[Any, Any]], Any] = dict  # such a container, from items by key or place
    is_function: bool = False  # inside a tree of JAX; a checkpoint has None in its place

    @property
    def origin(self) -> str:
        """The class of a container, unless it is a plain one."""
        kind = type(self.value)
        return "" if kind in _PLAIN else f"{kind.__module__}:{kind.__qualname__}"

    def walk(self) -> Iterator["Node"]:
        """Yield this node and all below it."""
        pending = [self]
        while pending:
            yield (node := pending.pop())
            if node.children:
                pending += reversed(node.children.values())

    def leaves(self) -> list["Node"]:
        """Return the nodes that are no containers."""
        return [node for node in self.walk() if not node.kind]

    def replaced(self, values: Mapping[str, Any]) -> Any:
        """Return the value with these nodes replaced. Only containers that change are copied."""
        if self.name in values:
            return values[self.name]
        items = {key: child.replaced(values) for key, child in self.children.items()}
        is_unchanged = all(items[key] is child.value for key, child in self.children.items())
        return self.value if is_unchanged else self.rebuild(items)

    def described(self) -> Leaves:
        """Return what a checkpoint stores for this node and all below it."""
        return {node.name: node.as_leaf() for node in self.walk()}

    def as_leaf(self) -> Leaf:
        """Return what it stores for this node alone."""
        if self.kind:
            return _of_container(self)
        return described(None if self.is_function else self.value, self.name)


def tree_of(state: Any, root: str = "state") -> Node:
    """Return the tree. Its leaves have the names that `structure_of` gives them."""
    seen: Counter[str] = Counter()
    around: list[int] = []

    def visit(value: Any, path: str, by_jax: bool) -> Node:
        if type(value) in _NUMBERS and not seen[path] and len(around) <= MAX_DEPTH:
            seen[path] = 1
            return Node(path, value)
        if id(value) in around:
            raise ConfigError(f"{path} is a container around itself; a state must have no cycle")
        if len(around) > MAX_DEPTH:
            raise too_deep(path)
        around.append(id(value))
        # Keys such as tensors can differ, yet print alike.
        node = Node(f"{path}#{seen[path]}" if seen[path] else path, value, _kind_of(value))
        seen[path] += 1
        node.is_function = by_jax and _is_function(value)
        if type(value) not in _PLAIN:
            by_jax = _is_registered(value) and (
                by_jax or type(structure_of(value)) is not Structure
            )
        if by_jax and type(value) not in (*_PLAIN, defaultdict):
            items, node.rebuild = _items_by_jax(value)
            node.kind = "tuple" if hasattr(value, "_fields") else "tree"
            for step, item in items:
                node.children[len(node.children)] = visit(item, path + step, by_jax)
        elif node.kind:
            node.rebuild = partial(_refilled, value)
            for key, item in value.items() if node.kind == "dict" else enumerate(value):
                node.children[key] = visit(item, f"{path}[{key!r}]", by_jax)
        around.pop()
        return node

    try:
        tree = visit(state, root, False)
    except RecursionError:  # JAX takes its own classes apart at once
        raise too_deep(root) from None
    if "jax" in sys.modules:
        _note_loose_functions(tree)
    return tree


def too_deep(name: str) -> ConfigError:
    """Return the error for a state whose containers are nested beyond `MAX_DEPTH`."""
    return ConfigError(
        f"{name[:60]} has a cycle, or more than {MAX_DEPTH} containers inside each other; put its "
        "values into a flat list or dict"
    )


def _note_loose_functions(tree: Node) -> None:
    """Let lists, tuples and dicts count as trees of JAX too, if the state has its arrays."""
    functions = [node for node in tree.walk() if _is_plain_function(node.value)]
    if functions and any(is_jax(node.value) for node in tree.walk()):
        for node in functions:
            node.is_function = _is_function(node.value)


def _is_plain_function(value: Any) -> bool:
    """Return whether it is a function, and no method or callable object with a state of its own."""
    while isinstance(value, partial):
        value = value.func
    is_of_jax = type(value).__module__.partition(".")[0] in ("jax", "jaxlib")
    return isinstance(value, FunctionType) or (is_of_jax and callable(value))


def _kind_of(value: Any) -> str:
    if isinstance(value, list | tuple):
        return "list" if isinstance(value, list) else "tuple"
    return "dict" if isinstance(value, Mapping) else ""


def _is_function(value: Any) -> bool:
    if not callable(value) or hasattr(value, "state_dict") or _kind_of(value):
        return False
    return not _is_registered(value)  # a module is callable too


def _is_registered(value: Any) -> bool:
    jax = sys.modules.get("jax")
    try:
        return bool(jax and value is not None and not jax.tree_util.all_leaves([value]))
    except (TypeError, ValueError):  # JAX cannot sort keys of several types
        return False


def _items_by_jax(value: Any) -> tuple[list[tuple[str, Any]], Callable[[dict[Any, Any]], Any]]:
    """Take one level of an object apart, so that a list inside it may change its length."""
    trees = sys.modules["jax"].tree_util
    pairs, definition = trees.tree_flatten_with_path(value, lambda node: node is not value)
    items = [(trees.keystr(keys), item) for keys, item in pairs]
    return items, lambda others: definition.unflatten(list(others.values()))


def _refilled(container: Any, items: dict[Any, Any]) -> Any:
    kind = type(container)
    if isinstance(container, dict):
        made = copy(container)  # with its attributes, such as a default factory
        if list(made) != list(items):
            made.clear()
        for key, item in items.items():  # the `update` of a Counter would add
            made[key] = item
        return made
    if isinstance(container, Mapping):
        return kind(items)
    return getattr(kind, "_make", kind)(items.values())  # `_make` is a named tuple's


def _of_container(node: Node) -> Leaf:
    detail = ""
    if node.kind == "tuple":
        detail = " ".join(getattr(node.value, "_fields", ()))
    elif isinstance(node.value, defaultdict):
        detail = getattr(node.value.default_factory, "__name__", "")
    names = json.dumps([child.name for child in node.children.values()])
    return Leaf(node.kind, names, origin=node.origin, detail=detail)


class PrintedKey(str):
    """The text of a key that cannot be rebuilt from it, such as a member of an enumeration."""


def key_of(child: str, parent: str) -> Any:
    """Return the key, position or attribute under which a container holds this child."""
    if position := _POSITION.fullmatch(child.removeprefix(parent)):  # without Python's parser
        return int(position[1])
    step = child.removeprefix(re.sub(r"#\d+$", "", parent))
    if not step.startswith("["):
        return step.removeprefix(".")
    text = step[1:].removesuffix("]")
    try:
        key = ast.literal_eval(_WRAPPED.sub(r"\1\2\3", text))
        hash(key)
    except (ValueError, SyntaxError, TypeError):
        return PrintedKey(text)
    return key


def parent_of(name: str) -> str:
    """Return the name of the container that holds this value."""
    return "".join(_STEP.findall(name)[:-1])


def listed(names: Iterable[str]) -> str:
    """Return the first few names, for a message."""
    names = sorted(names)
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more
