"""What belongs to a rank, and so must not be copied to others: generators, orders and shards."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from paropt_hpc.averaging.leaves import is_tensor
from paropt_hpc.checkpointing.leaves import Leaf
from paropt_hpc.checkpointing.merging import Merger
from paropt_hpc.checkpointing.trees import Node

_MIN_ORDER = 8  # items; a shorter list may be a record, such as [epoch, seed, offset]
_TORCH_STATES = (5056,), (16,)  # the bytes of a generator on the host, and on a GPU
_TWISTER_WORDS = 625


def is_generator_state(value: Any) -> bool:
    """Return whether it is the state of a generator of Python, NumPy or PyTorch."""
    match value:
        case [str("MT19937"), _, _, _, _]:
            return True
        case [int(), tuple(words) | list(words), None | float()]:
            return len(words) == _TWISTER_WORDS
        case Mapping():
            return "bit_generator" in value and "state" in value
    return is_tensor(value) and str(value.dtype) == "torch.uint8" and value.shape in _TORCH_STATES


def shards(merger: Merger) -> set[str]:
    """Return the names whose shapes show that the ranks have divided something among them."""
    return merger.ragged | (merger.divided & merger.differing)


def own_leaves(merger: Merger, gossips: bool) -> set[str]:
    """Return the leaves that keep their new values on other ranks; the same on all of them."""
    found = shards(merger)
    for name, leaf in merger.leaves.items():
        differed = name in merger.differing
        if leaf.kind in ("generator", "key"):
            is_own = differed or name in merger.varying
        elif leaf.is_floating:  # gossip's parameters differ too, but must keep their shapes
            is_own = differed and name in merger.reshaped and not gossips
        elif name in merger.reshaped:
            is_own = differed or name in merger.nearly_divided
        else:
            is_own = _is_distinct(merger, name)
        if is_own:
            found.add(name)
    return found


def is_own_value(merger: Merger, node: Node) -> bool:
    """Return whether a node is one value that has differed between ranks, and does so again.

    A generator's state or an order counts as one value, since a mix of two would be neither.
    """
    if not node.kind:
        return _is_distinct(merger, node.name)
    if is_generator_state(node.value):
        return any(_is_distinct(merger, leaf.name) for leaf in node.leaves())
    if _is_order(node) and len(node.children) >= _MIN_ORDER:
        distinct = sum(_is_distinct(merger, leaf.name) for leaf in node.leaves())
        return 2 * distinct >= len(node.children)
    return False


def is_own_list(merger: Merger, node: Node, new: Leaf, gossips: bool) -> bool:
    """Return whether a list is a shard, such as ``files[rank::size]``, by its other length."""
    saved = merger.leaves.get(node.name)
    if node.kind != "list" or not saved or new.form == saved.first_form:
        return False
    if new.form == saved.form and node.name not in merger.ragged:
        return False
    differed = [one.name in merger.differing for one in node.leaves() if one.name in merger.leaves]
    return any(differed) and (_is_order(node) or (all(differed) and not gossips))


def _is_distinct(merger: Merger, name: str) -> bool:
    is_unequal = name in merger.differing and name in merger.varying
    return is_unequal and not merger.leaves[name].is_floating


def _is_order(node: Node) -> bool:
    is_list = node.kind == "list"
    return is_list and all(isinstance(item, int | str | np.integer) for item in node.value)
