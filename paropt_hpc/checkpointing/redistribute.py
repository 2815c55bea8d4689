"""A user's `redistribute`: the saved states that it gets, and the conversion of its result."""

from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.axis_order import as_in_vector
from paropt_hpc.checkpointing.deserialize import InPlace
from paropt_hpc.checkpointing.pytree import Node, PrintedKey, key_of
from paropt_hpc.checkpointing.rank_files import RankFiles
from paropt_hpc.checkpointing.restoring import Builder, Make, filled
from paropt_hpc.checkpointing.serialize import Leaf, is_c_contiguous, on_host, order_of
from paropt_hpc.errors import ConfigError


class Conversion:
    """Matches a result with the given state before anything is changed, or raises ConfigError.

    Shapes, lengths and keys are the result's, since only the user knows how a state divides. The
    places whose form the saved loop has `changed` may hold anything. `adopt` returns the value for
    a part of the result that has no counterpart in `given`. `make` then returns the state; local.
    """

    def __init__(
        self,
        result: Node,
        given: Node,
        changed: Container[str],
        in_place: InPlace,
        adopt: Callable[[Node], Any],
    ) -> None:
        self._changed = changed
        self._in_place = in_place
        self._adopt = adopt
        if result.value is None and given.value is not None:
            raise _mismatch(result, given)
        self.make = self._plan(result, given)

    def _plan(self, result: Node, given: Node) -> Make:
        if given.is_function and (result.value is None or callable(result.value)):
            return lambda: given.value
        if not (result.kind or given.kind or given.value is None):
            leaf = _leaf_for(result, given)
            return self._in_place.plan(given, lambda: leaf)
        if result.kind and given.kind and (items := _matched(result, given)) is not None:
            return partial(filled, given, {key: self._item(*pair) for key, pair in items.items()})
        is_placeholder = given.value is None or (given.kind and not given.children)
        if is_placeholder or given.name in self._changed:
            return partial(self._adopt, result)
        raise _mismatch(result, given)

    def _item(self, result: Node, given: Node | None) -> Make:
        return self._plan(result, given) if given else partial(self._adopt, result)


def _matched(result: Node, given: Node) -> dict[Any, tuple[Node, Node | None]] | None:
    """Pair the items, under the keys of `given`; return None if that cannot hold them."""
    items = result.children
    is_fixed = given.kind == "tree" or hasattr(given.value, "_fields")
    if result.kind == "dict":
        if given.kind != "dict" and not is_fixed:
            return None
        keys = {_plain_key(child, given): key for key, child in given.children.items()}
        if given.kind == "tuple":
            keys |= {name: place for place, name in enumerate(given.value._fields)}
        items = {keys.get(key, key): item for key, item in items.items()}
    elif given.kind == "dict" and not (items and items.keys() <= given.children.keys()):
        return None  # but version 1 has a list for a dict whose keys count from 0
    if is_fixed:
        # Version 1 has left out what holds no leaves.
        items = {key: one for key, one in given.children.items() if not one.leaves()} | items
        if items.keys() != given.children.keys():
            return None
        items = {key: items[key] for key in given.children}
    return {key: (item, given.children.get(key)) for key, item in items.items()}


def _plain_key(child: Node, parent: Node) -> Any:
    """Return the key under which a saved state has this item."""
    key = key_of(child.name, parent.name)
    return str(key) if isinstance(key, PrintedKey) else key


def _leaf_for(result: Node, given: Node) -> Leaf:
    """Describe a value, with entries that are read into new and writable arrays."""
    leaf = result.as_leaf()
    is_array = hasattr(given.value, "shape") and not isinstance(given.value, np.generic)
    if leaf.kind == "scalar" and is_array:  # NumPy's sum of arrays without axes is a scalar
        leaf = leaf._replace(kind="array")
    if (read := leaf.read) is None:
        return leaf
    if leaf.kind != "array" or not leaf.shape:
        return leaf._replace(read=lambda entries: read(entries).copy())
    # Functions such as numpy.zeros and numpy.pad return C order unasked, so it is no choice.
    is_alike = is_array and len(given.value.shape) == len(leaf.shape)
    order = order_of(given.value) if is_alike and is_c_contiguous(result.value) else leaf.order
    view = as_in_vector(on_host(result.value, result.name), order)
    return leaf._replace(order=order, stored_order=order, read=lambda at: view.flatten()[at])


def _mismatch(result: Node, given: Node) -> ConfigError:
    found, wanted = (_outline(node) for node in (result, given))
    return ConfigError(
        f"for {given.name}, redistribute has returned {found}, but restore got {wanted}; return "
        "this rank's whole state, in the containers of a saved one"
    )


def _outline(node: Node) -> str:
    name = "None" if node.value is None else type(node.value).__name__
    if node.kind in ("dict", "tree"):
        keys = [_plain_key(child, node) for child in node.children.values()]
        return f"{name} with {keys}"[:300]
    return f"{name} of {len(node.children)} items" if node.kind else name


class SavedStates(Sequence[Any]):
    """The state of each saved rank, in plain containers. Each use of an item reads it anew.

    Attributes
    ----------
    steps : int
        Those of the saved run.
    """

    def __init__(self, parts: RankFiles) -> None:
        run = parts.run()
        self.steps = run.steps
        self._parts = parts
        self._ranks = range(run.ranks)

    def __len__(self) -> int:
        """Return the number of saved ranks."""
        return len(self._ranks)

    def __getitem__(self, index: int | slice) -> Any:
        """Read the state of a rank, or a list of several."""
        if isinstance(index, slice):
            return [self[rank] for rank in self._ranks[index]]
        if not -len(self) <= index < len(self):
            raise IndexError(f"the checkpoint has the ranks 0 to {len(self) - 1}, got {index}")
        return Builder(self._parts.leaves("state", self._ranks[index]), None).build("state")

    def __repr__(self) -> str:
        """Describe the checkpoint without reading it."""
        return f"<the states of {len(self)} rank(s) at step {self.steps}>"
