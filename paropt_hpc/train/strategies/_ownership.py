"""Keep the states of two strategies apart that were given the same exchange or compressor.

Whether the first one is still in use is unknown when the second starts. So the object goes to the
second, and the first continues with a copy.
"""

import copy
import weakref
from typing import Any, Protocol

from paropt_hpc.compress import Compressor
from paropt_hpc.compress.values import ValueEncoder
from paropt_hpc.compress.whole import Whole
from paropt_hpc.exchange.exchange import Exchange
from paropt_hpc.exchange.quantized import QuantizedMean


class Owner(Protocol):
    """An object that starts an exchange, and then uses it."""

    exchange: Exchange


# By the id of an exchange or a compressor, since a user's may not be hashable.
_owners: "weakref.WeakValueDictionary[int, Owner]" = weakref.WeakValueDictionary()
# As they were at an owner's start; the next one sets its own before it claims the exchange.
_shapes: "weakref.WeakKeyDictionary[Owner, Any]" = weakref.WeakKeyDictionary()


def claim_exchange(owner: Owner) -> None:
    """Make this the only owner of its exchange and compressor, before it starts them; local."""
    for part in _parts(owner):
        earlier = _owners.get(part, owner)
        if earlier is not owner and part in _parts(earlier):
            earlier.exchange = _copied(earlier.exchange, {})
            earlier.exchange.shapes = _shapes[earlier]
        _owners[part] = owner
    _shapes[owner] = getattr(owner.exchange, "shapes", ())


def _parts(owner: Owner) -> list[int]:
    parts = owner.exchange, getattr(owner.exchange, "compressor", None)
    return [id(part) for part in parts if part is not None]


def _copied(part: Any, copies: dict[int, Any]) -> Any:
    """Return a copy that takes over the buffers: `start` gives the original new ones."""
    if id(part) not in copies:
        made = copies[id(part)] = copy.copy(part)
        for name, value in vars(part).items():
            if isinstance(value, Exchange | Compressor | QuantizedMean | ValueEncoder | Whole):
                setattr(made, name, _copied(value, copies))
    return copies[id(part)]
