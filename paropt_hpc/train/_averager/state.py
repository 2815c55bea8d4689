"""The saved state of an `Averager`: only what ``torch.load`` and ``pickle`` take as it is."""

import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import zip_longest
from typing import Any

import numpy as np

from paropt_hpc.errors import ConfigError, VersionError
from paropt_hpc.kernels.arrays import to_host
from paropt_hpc.train._averager.leaves import is_tensor

VERSION = 1


def converted(state: Any, convert: Callable[[Any], Any]) -> Any:
    """Copy a nested state, and apply `convert` to a NumPy copy of each array."""
    if isinstance(state, Mapping):
        return {name: converted(value, convert) for name, value in state.items()}
    if not hasattr(state, "ndim"):
        return state
    if state.ndim == 0:
        return state.item()
    if is_tensor(state):
        state = state.numpy(force=True)
    return convert(np.array(to_host(state) if hasattr(state, "get") else state))


def exported(state: Any, *, tensors: bool) -> Any:
    """Copy the state of an exchange or of gossip, with PyTorch's arrays or NumPy's."""
    return converted(state, sys.modules["torch"].from_numpy if tensors else np.asarray)


def check(state: Any, own: Mapping[str, Any]) -> None:
    """Refuse a state that the `Averager` with the state `own` cannot continue."""
    if isinstance(state, Mapping) and state.get("averager", VERSION) != VERSION:
        raise VersionError(
            f"the state has version {state['averager']}, expected {VERSION}; upgrade paropt-hpc"
        )
    if not isinstance(state, Mapping) or not state.keys() >= own.keys():
        found = (
            f"the keys {list(state)[:8]}" if isinstance(state, Mapping) else type(state).__name__
        )
        raise ConfigError(f"expected the state_dict() of an Averager, got {found}")
    if not _fit(state["options"], own["options"]):
        raise ConfigError(
            f"the state was saved with {state['options']}, but this Averager has "
            f"{own['options']}; pass the same options, or start without the state"
        )
    if state["state"] and (state["rank"], state["size"]) != (own["rank"], own["size"]):
        raise ConfigError(
            f"the state is that of rank {state['rank']} of {state['size']}, but this is rank "
            f"{own['rank']} of {own['size']}; save and load one on every rank, or start without it"
        )
    check_arrays(state["arrays"], own["arrays"])


def _fit(saved: str, own: str) -> bool:
    """Compare only bits and overlap for a graph of nodes, which changes with the layout."""
    if "hierarchical" in saved + own:
        return saved.split(", ")[1:3] == own.split(", ")[1:3]
    return saved == own


def check_arrays(saved: Sequence[str], own: Sequence[str]) -> None:
    """Refuse a state for other arrays; those of an `Averager` that was never called are unknown."""
    if saved and own and (pair := first_difference(saved, own)):
        raise ConfigError(
            f"the state was saved for {pair[0]}, got {pair[1]}; pass the same arrays, or start "
            "without the state"
        )


def first_difference(one: Sequence[str], other: Sequence[str]) -> tuple[str, str] | None:
    """Return the first lines in which two descriptions differ."""
    pairs = zip_longest(one, other, fillvalue="no further array")
    return next((pair for pair in pairs if pair[0] != pair[1]), None)
