"""Parameters and generators, which are set in place, although one may stand in several places."""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable
from copy import deepcopy
from functools import partial
from typing import Any

from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.checkpointing.leaves import GENERATORS, Leaf
from paropt_hpc.checkpointing.reviving import deserialized
from paropt_hpc.checkpointing.trees import Node


class InPlace:
    """Sets each object once. Its other places get new objects, unless they still share it.

    Parameters
    ----------
    holders : set of str
        The result of `places_of` when the state was saved. Without one of them, the first place
        has the object, and shares it with those that have equal values.
    """

    def __init__(self, holders: Container[str] = ()) -> None:
        self._holders = holders
        self._places: defaultdict[int, dict[str, Callable[[], Leaf]]] = defaultdict(dict)

    def plan(self, node: Node, leaf: Callable[[], Leaf]) -> Callable[[], Any]:
        """Return a function that revives a leaf; call it after all places have been planned."""
        if not _is_set_in_place(node.value):
            return lambda: deserialized(leaf(), node.value)
        self._places[id(node.value)][node.name] = leaf
        return partial(self._revived, node)

    def _revived(self, node: Node) -> Any:
        places = self._places[id(node.value)]
        holders = [name for name in places if name in self._holders] or list(places)
        own, first = places[node.name](), places[holders[0]]()
        if node.name in holders and (own.value, own.form) == (first.value, first.form):
            return deserialized(first, node.value)
        return deserialized(
            own, node.value.detach() if is_tensor(node.value) else deepcopy(node.value)
        )


def shared_objects(tree: Node) -> list[Any]:
    """Return the parameters and generators that stand in several places."""
    found = [node.value for node in tree.leaves() if _is_set_in_place(node.value)]
    counts = Counter(map(id, found))
    return [one for one in found if counts[id(one)] > 1]


def places_of(objects: Iterable[Any], tree: Node) -> list[str]:
    """Return the names under which a state has these very objects."""
    wanted = set(map(id, objects))
    return [node.name for node in tree.leaves() if id(node.value) in wanted]


def _is_set_in_place(value: Any) -> bool:
    if is_tensor(value):
        return isinstance(value, sys.modules["torch"].nn.Parameter)
    return isinstance(value, GENERATORS)
