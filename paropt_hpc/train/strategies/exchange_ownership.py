"""Keep the states of two strategies apart that were given the same exchange or compressor.

Whether the first one is still in use is unknown when the second starts. So the object goes to the
second, and the first continues with a copy. If its class is the user's, the copy is only for what
the object computes itself: attributes that the program assigns reach all owners.
"""

import copy
import functools
import numbers
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

from paropt_hpc.compress import Compressor
from paropt_hpc.compress.value_encoder import ValueEncoder
from paropt_hpc.compress.whole import Whole
from paropt_hpc.exchange.exchange import Exchange
from paropt_hpc.exchange.quantized.fixed_format import FixedFormatMean

_Method = TypeVar("_Method", bound=Callable[..., Any])
_PARTS = Exchange, Compressor, FixedFormatMean, ValueEncoder, Whole


class _Shared:
    """An object of the user's, and what has been assigned to it since it was first copied."""

    def __init__(self, original: Any) -> None:
        self.original, self.seen = original, dict(vars(original))
        self.assigned: dict[str, list[Any]] = {}  # a new list for each assignment
        self.given: dict[int, Any] = {}  # to later owners; kept, so that their ids stay unique
        self.is_stateless = all(
            getattr(type(original), name, None) is getattr(Exchange, name)
            for name in ("start", "residual", "state_dict")
        )

    def look(self) -> None:
        """Note what the program has assigned."""
        for name, value in _changes(self.original, self.seen).items():
            # An owner sets the first two for itself, and a loaded residual is that of one model.
            if name not in ("shapes", "span") and not self._is_residual(value):
                self.assigned[name], self.seen[name] = [value], value

    def _is_residual(self, value: Any) -> bool:
        return value is not None and value is getattr(self.original, "residual", None)


class _View:
    """What one owner uses of a `_Shared`: the original, or a copy."""

    def __init__(self, shared: _Shared, own: Any) -> None:
        self.shared, self.own, self._applied = shared, own, dict(shared.assigned)
        self._apart: set[str] = set()  # what the program has assigned to this copy itself
        self._before = dict(vars(own))

    def enter(self) -> None:
        """Bring a copy up to date."""
        self.shared.look()
        if self.own is not self.shared.original:
            self._apart.update(_changes(self.own, self._before))
        for name, assignment in self.shared.assigned.items():
            if self._applied.get(name) is not assignment and name not in self._apart:
                self._applied[name], vars(self.own)[name] = assignment, assignment[0]
        self._before = dict(vars(self.own))

    def leave(self) -> None:
        """Keep what the object has changed itself, except the counters of one without state."""
        for name, value in _changes(self.own, self._before).items():
            if self.shared.is_stateless and isinstance(value, numbers.Number):
                vars(self.shared.original)[name] = value
            elif self.own is self.shared.original:
                self.shared.seen[name] = value
        self._before = dict(vars(self.own))

    def move_to(self, made: Any) -> None:
        """Continue with a copy."""
        self.own, self._before = made, dict(vars(made))


class Owner:
    """An object that starts an exchange, and then uses it."""

    exchange: Exchange
    _shapes: Any = ()  # at its start; the next owner sets its own before it claims the exchange
    _views: Sequence[_View] = ()


# By the id of an exchange or a compressor, since a user's may not be hashable.
_owners: "weakref.WeakValueDictionary[int, Owner]" = weakref.WeakValueDictionary()
_shared: "weakref.WeakValueDictionary[int, _Shared]" = weakref.WeakValueDictionary()


def claim_exchange(owner: Owner) -> None:
    """Make this the only owner of its exchange and compressor, before it starts them; local."""
    for part in _parts(owner):
        earlier = _owners.get(part, owner)
        if earlier is not owner and part in _parts(earlier):
            _hand_over(earlier)
        _owners[part] = owner
    _attach_views(owner, owner.exchange, set())
    owner._shapes = getattr(owner.exchange, "shapes", ())


def uses_exchange(method: _Method) -> _Method:
    """Mark a method of an `Owner` in which the exchange may change its own attributes."""

    @functools.wraps(method)
    def call(self: Owner, *arguments: Any, **options: Any) -> Any:
        for view in self._views:
            view.enter()
        try:
            return method(self, *arguments, **options)
        finally:
            for view in self._views:
                view.leave()

    return cast(_Method, call)


def _hand_over(earlier: Owner) -> None:
    copies: dict[int, tuple[Any, Any]] = {}
    earlier.exchange = _copied(earlier.exchange, copies)
    earlier.exchange.shapes = earlier._shapes
    views = {id(view.own): view for view in earlier._views}
    for original, made in copies.values():
        if not type(original).__module__.startswith("paropt_hpc."):
            view = views.setdefault(id(original), _View(_Shared(original), original))
            view.move_to(made)
            _shared[id(original)], view.shared.given[id(original)] = view.shared, original
    earlier._views = list(views.values())


def _attach_views(owner: Owner, part: Any, visited: set[int]) -> None:
    """Give an owner a view of each part that has copies, even if its last owner is gone."""
    visited.add(id(part))
    shared = _shared.get(id(part))
    if shared is not None and all(view.own is not part for view in owner._views):
        shared.look()
        owner._views = [*owner._views, _View(shared, part)]
    for value in getattr(part, "__dict__", {}).values():
        if isinstance(value, _PARTS) and id(value) not in visited:
            _attach_views(owner, value, visited)


def _changes(part: Any, before: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in vars(part).items() if before.get(name, ...) is not value}


def _parts(owner: Owner) -> list[int]:
    parts = owner.exchange, getattr(owner.exchange, "compressor", None)
    return [id(part) for part in parts if part is not None]


def _copied(part: Any, copies: dict[int, tuple[Any, Any]]) -> Any:
    """Return a copy that takes over the buffers: `start` gives the original new ones."""
    if id(part) not in copies:
        _, made = copies[id(part)] = part, copy.copy(part)
        for name, value in vars(part).items():
            if isinstance(value, _PARTS):
                setattr(made, name, _copied(value, copies))
    return copies[id(part)][1]
