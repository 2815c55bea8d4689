"""What earlier releases of `paropt_hpc.Checkpointer` have stored: indices of files, and pickles."""

import json
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from paropt_hpc.averaging.arrays.axis_order import C_ORDER
from paropt_hpc.checkpointing.pytree import key_of, parent_of
from paropt_hpc.checkpointing.serialize import Leaf, Leaves


class ReshardReport:
    """In a pickled reader, it says that the checkpoint which was read must stay."""


def with_containers(index: dict[str, Any]) -> dict[str, Any]:
    """Add the containers, of which version 1 has only the names of their leaves."""
    containers = implied_containers(name for name in index if name.startswith("state"))
    containers = containers or {"state": Leaf("tuple", "[]")}
    return {name: [None, *leaf[:-1]] for name, leaf in containers.items()} | index


def with_orders(index: dict[str, Any]) -> dict[str, Any]:
    """Put an order of the axes where version 2 has a flag for Fortran order."""
    rows = {}
    for name, (owner, kind, value, dtype, shape, is_fortran, *rest) in index.items():
        order = tuple(reversed(range(len(shape)))) if is_fortran and shape[1:] else C_ORDER
        rows[name] = [owner, kind, value, dtype, shape, order, *rest]
    return rows


def implied_containers(names: Iterable[str]) -> Leaves:
    """Return the containers of these leaves: lists where the keys count from 0, else dicts."""
    children: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for name in names:
        child = name
        while (parent := parent_of(child)) and child not in children[parent]:
            children[parent][child] = key_of(child, parent)
            child = parent
    found = {}
    for parent, keys in children.items():
        if set(keys.values()) == set(range(len(keys))):
            found[parent] = Leaf("list", json.dumps(sorted(keys, key=keys.__getitem__)))
        else:
            found[parent] = Leaf("dict", json.dumps(list(keys)))
    return found
