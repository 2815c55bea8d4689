"""Finds the values of a state that are the parameters of its Averagers."""

import weakref
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from paropt_hpc.averaging import Averager
from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.averaging.averager import engine_of
from paropt_hpc.averaging.state import options_of, outline
from paropt_hpc.checkpointing.pytree import Node, tree_of
from paropt_hpc.checkpointing.serialize import Leaves, described, is_key, on_host
from paropt_hpc.errors import ConfigError

_MAX_CALLS = 16  # that are noted for one look, in case none follows
_UNREADABLE = ConfigError, TypeError, RuntimeError  # of JAX's tracers, and of sparse tensors


class AveragedValues:
    """Compares a state with the last result of an `Averager`; local.

    A parameter is the very array that a call has returned, or has the same values. A comparison
    reads all entries, so each waits for twice as many steps as the one before.
    """

    def __init__(self, averager: Averager) -> None:
        self.names: list[str] = []
        self._engine = engine_of(averager)
        self._due = self._pause = self._calls = 0
        self._arrays: list[weakref.ref[Any]] = []
        self._digests: set[tuple[tuple[int, ...], str]] = set()  # with the shapes
        self.watch(True)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the weak references."""
        return vars(self) | {"_arrays": []}

    def look(self, state: Any, step: int) -> None:
        """Update `names` if a call has been noted, and begin to note one if that is due."""
        if self._calls:
            with suppress(*_UNREADABLE):  # which a save raises on all ranks
                self.names = self._found_in(state) or self.names
            self._arrays, self._digests, self._calls = [], set(), 0
            self._due, self._pause = step + self._pause, 2 * self._pause + 1
            self.watch(False)
        if step >= self._due:
            self.watch(True)

    def watch(self, is_on: bool) -> None:
        """Note the next calls, or none."""
        others = [one for one in self._engine.watchers if one != self._note]
        self._engine.watchers = (*others, *[self._note] * is_on)

    def _note(self, result: Any) -> None:
        self._calls += 1
        self.watch(self._calls < _MAX_CALLS)
        with suppress(*_UNREADABLE):
            if hasattr(result, "named_buffers"):
                result = [*result.parameters(), *result.buffers()]
            arrays = [one.value for one in _numbers_in(result)]
            self._digests = {(np.shape(one), text) for one in arrays if (text := _digest(one))}
            self._arrays = [weakref.ref(_memory(one)) for one in arrays if np.shape(one)]

    def _found_in(self, state: Any) -> list[str]:
        objects, shapes = {id(one()) for one in self._arrays}, dict(self._digests)
        return [
            one.name
            for one in _numbers_in(state)
            if id(_memory(x := one.value)) in objects
            or (np.shape(x) in shapes and (np.shape(x), _digest(x)) in self._digests)
        ]


def _numbers_in(tree: Any) -> list[Node]:
    leaves = (one for one in tree_of(tree).leaves() if not is_key(one.value))
    return [one for one in leaves if hasattr(one.value, "shape") or type(one.value) is float]


def _memory(array: Any) -> Any:
    """Return what a parameter of PyTorch shares with its entry in a ``state_dict``."""
    return array.untyped_storage() if is_tensor(array) else array


def _digest(value: Any) -> str:
    """Return no digest for a constant array or a whole number, which may be equal by chance."""
    entries = on_host(np.float64(value) if type(value) is float else value, "")
    usual = entries.flat[:1] if entries.size > 1 else entries.real.astype(float).round()
    return described(entries, "").value if (entries != usual).any() else ""


def known_names(
    leaves: Leaves, averaged: Sequence[str], headers: Iterable[Mapping[str, Any]]
) -> set[str]:
    """Return the parameters of the Averagers with these states, and the states of optimizers.

    Gossip's parameters must be in a state. So if no call has been seen, as inside ``jax.jit``, they
    are the arrays of its shapes, provided that there are no others of these.
    """
    gossips = [one for one in headers if "topology" in options_of(one) and not averaged]
    mixed = Counter(form.shape for one in gossips for form in outline(one).specs.values())
    shapes = {name: leaf.shape for name, leaf in leaves.items() if leaf.is_floating}
    counts = Counter(shapes.values())
    found = {name for name, shape in shapes.items() if counts[shape] == mixed[shape]}
    for name, leaf in leaves.items():
        if leaf.kind == "dict" and leaf.children == [f"{name}['state']", f"{name}['param_groups']"]:
            found.add(name)
    return found.union(averaged)
