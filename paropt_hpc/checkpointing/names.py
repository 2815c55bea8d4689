"""The keys and containers that a name such as ``state['w'][0].bias`` implies."""

import ast
import json
import re
from collections import defaultdict
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Any

from paropt_hpc.checkpointing.leaves import Leaf, Leaves

_QUOTED = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
_STEP = re.compile(rf"""(?:\[(?:{_QUOTED}|[^]'"])*\]|\.?\w+)(?:#\d+)?|.+""", re.DOTALL)
# NumPy's scalars print with their type, and JAX has its own words for a position.
_WRAPPED = re.compile(rf"({_QUOTED})|np\.\w+\(({_QUOTED}|[^()]*)\)|<flat index (\d+)>")
_POSITION = re.compile(r"\[(0|[1-9][0-9]{0,17})\]")
_NUMBER = re.compile(r"\b\d+\b")
_MAX_LISTED = 8
_MAX_SPELLED_OUT = 100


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


def implied_containers(names: Iterable[str]) -> Leaves:
    """Return the containers of these leaves: lists where the keys count from 0, else dicts."""
    children: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for name in names:
        for parent, child in pairwise(accumulate(_STEP.findall(name))):
            if child not in children[parent]:
                children[parent][child] = key_of(child, parent)
    found = {}
    for parent, keys in children.items():
        if set(keys.values()) == set(range(len(keys))):
            found[parent] = Leaf("list", json.dumps(sorted(keys, key=keys.__getitem__)))
        else:
            found[parent] = Leaf("dict", json.dumps(list(keys)))
    return found


def listed(names: Iterable[str]) -> str:
    """Return the first few names, for a message."""
    names = sorted(names)
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more


def all_listed(names: Iterable[str]) -> str:
    """Return all names for a message. Among very many, ``*`` stands for the numbers that vary."""
    names = sorted(names)
    if len(names) <= _MAX_SPELLED_OUT:
        return ", ".join(names)
    alike: defaultdict[tuple[str, ...], list[list[str]]] = defaultdict(list)
    for name in names:
        alike[tuple(_NUMBER.split(name))].append(_NUMBER.findall(name))
    patterns = []
    for texts, rows in alike.items():
        numbers = [one[0] if len(set(one)) == 1 else "*" for one in zip(*rows, strict=True)]
        patterns.append("".join(map(str.__add__, texts, [*numbers, ""])))
    return ", ".join(patterns)
