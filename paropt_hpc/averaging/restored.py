"""The tensors whose values a checkpoint has held, which the start of a run must not overwrite."""

import weakref
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from paropt_hpc.averaging.arrays.leaves import is_tensor

# By their memory, which a parameter shares with its entry in a `state_dict`.
_storages: "weakref.WeakSet[Any]" = weakref.WeakSet()


def note(values: Iterable[Any]) -> None:
    """Remember the tensors among these values, and those of the modules among them."""
    for value in values:
        if hasattr(value, "named_buffers"):
            note([*value.parameters(), *value.buffers()])
        elif is_tensor(value):
            with suppress(RuntimeError, ValueError):  # a sparse or lazy one has no storage
                _storages.add(value.untyped_storage())


def has(tensor: Any) -> bool:
    """Return whether a dense tensor has been restored."""
    return tensor.untyped_storage() in _storages
