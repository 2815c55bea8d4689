"""What belongs to a rank, and so must not be copied to others: generators, orders and shards."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.checkpointing.merge_states import Merger
from paropt_hpc.checkpointing.pytree import Node
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, below

_MIN_ORDER = 8  # items; a shorter list may be a record, such as [epoch, seed, offset]
TORCH_STATES = (5056,), (16,)  # the bytes of a generator on the host, and on a GPU
_TWISTER_WORDS = 625


def is_generator_state(value: Any) -> bool:
    """Return whether it is the state of a generator of Python, NumPy or PyTorch."""
    match value:
        case np.ndarray():  # NumPy 2.5 matches it as a sequence, which fails without an axis
            return False
        case [str("MT19937"), _, _, _, _]:
            return True
        case [int(), tuple(words) | list(words), None | float()]:
            return len(words) == _TWISTER_WORDS
        case Mapping():
            return "bit_generator" in value and "state" in value
    return is_tensor(value) and str(value.dtype) == "torch.uint8" and value.shape in TORCH_STATES


def shards(merger: Merger, gossips: bool) -> set[str]:
    """Return the names whose shapes show that the ranks have divided something among them."""
    found = set()
    for name, leaf in merger.leaves.items():
        if leaf.is_container:
            is_shard = leaf.kind == "list" and _is_divided_list(merger, name, gossips)
        elif leaf.is_floating:
            is_shard = name in merger.divided and name in merger.differing
        else:
            is_shard = _is_divided_order(merger, name)
        if is_shard:
            found.add(name)
    return found


def own_names(merger: Merger, gossips: bool) -> set[str]:
    """Return the shards and generators, which keep their new values; the same on all ranks."""
    found = shards(merger, gossips)
    for name, leaf in merger.leaves.items():
        if leaf.is_generator:
            is_own = name in merger.differing or name in merger.varying
        else:
            # Gossip's parameters differ too, but must keep their shapes.
            may_change = leaf.kind == "array" and not (leaf.is_floating and gossips)
            is_own = may_change and name in merger.differing and name in merger.reshaped
        if is_own:
            found.add(name)
    return found


def is_own_value(merger: Merger, node: Node) -> bool:
    """Return whether a node is one value that has differed between ranks, and does so again.

    A generator's state or an order counts as one value, since a mix of two would be neither.
    """
    if not node.kind or is_generator_state(node.value):
        return _is_distinct(merger, node)
    saved = merger.leaves.get(node.name)
    if node.kind != "list" or not saved or saved.size != len(node.children):
        return False
    items = [merger.leaves[name] for name in below(merger.leaves, node.name)][1:]
    distinct = sum(_is_distinct(merger, item) for item in node.children.values())
    if not distinct or any(item.is_floating for item in items):
        return False
    if len(node.children) >= _MIN_ORDER:
        return 2 * distinct >= len(node.children)
    is_permuted = sorted(item.value for item in items) == sorted(map(str, node.value))
    return is_permuted and len(items) > 2


def own_values(merger: Merger, node: Node) -> list[Node]:
    """Return the outermost nodes for which `is_own_value` holds."""
    if is_own_value(merger, node):
        return [node]
    return [found for child in node.children.values() for found in own_values(merger, child)]


def made_by_ranks(merger: Merger, new: Leaves, name: str = "state") -> Iterator[str]:
    """Yield the places where ranks have put unlike seeds or orders, and the new run has nothing."""
    given = new.get(name)
    if given and not given.is_placeholder and given.size:
        for child in merger.leaves[name].children:
            yield from made_by_ranks(merger, new, child)
        return
    differing = {one for one in below(merger.leaves, name) if one in merger.differing}
    has_shards = any(merger.leaves[one].shape for one in differing & merger.ragged)
    if has_shards or any(merger.leaves[one].is_discrete for one in differing):
        yield name


def whole_lists(merger: Merger, is_taken: Callable[[str], bool], name: str = "state") -> set[str]:
    """Return the outermost lists and tuples that have differed, and for which `is_taken` holds.

    They come from one saved rank. Means of their arrays would not fit their other items.
    """
    leaf = merger.leaves[name]
    if leaf.kind in ("list", "tuple") and is_taken(name):
        names = set(below(merger.leaves, name))
        return {name} if names & merger.differing or names & merger.ragged else set()
    children = (child for child in leaf.children if child in merger.leaves)
    return {one for child in children for one in whole_lists(merger, is_taken, child)}


def differing_leaves(merger: Merger, name: str) -> list[Leaf]:
    """Return the values in a container that have differed between the saved ranks."""
    leaves = (merger.leaves[one] for one in below(merger.leaves, name) if one in merger.differing)
    return [leaf for leaf in leaves if not leaf.is_container]


def _is_divided_list(merger: Merger, name: str, gossips: bool) -> bool:
    """Return whether a list is one such as ``files[rank::size]``, by its new lengths."""
    is_uneven = name in merger.varying and not merger.leaves[name].first_form
    if not (is_uneven or name in merger.reshaped):
        return False
    items = {one: merger.leaves[one] for one in below(merger.leaves, name)}
    items = {one: leaf for one, leaf in items.items() if not leaf.is_container}
    if floats := {one for one, leaf in items.items() if leaf.is_floating}:
        return floats <= merger.differing and not gossips  # or it may be another model
    is_order = all(leaf.is_discrete for leaf in items.values()) and _is_divided_order(merger, name)
    return is_order or not merger.differing.isdisjoint(items)


def _is_divided_order(merger: Merger, name: str) -> bool:
    """Return whether its length is ``samples // size``. A short one may seem so by chance."""
    is_telling = name in merger.differing or merger.leaves[name].size >= _MIN_ORDER
    return is_telling and name in merger.nearly_divided


def _is_distinct(merger: Merger, node: Node) -> bool:
    names = (one.name for one in node.leaves() if one.name in merger.varying)
    return any(one in merger.differing and not merger.leaves[one].is_floating for one in names)
