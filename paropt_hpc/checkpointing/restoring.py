"""The saved state in the containers of a new run, which may since have grown or shrunk."""

from collections.abc import Callable, Container
from functools import partial
from typing import Any

from paropt_hpc.checkpointing import deserialize
from paropt_hpc.checkpointing.pytree import Node, PrintedKey, key_of
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, below, described, is_key
from paropt_hpc.errors import ConfigError

Make = Callable[[], Any]


class Builder:
    """Builds saved values for which the new run has nothing but a placeholder; local.

    The objects of the `given` state are patterns for saved ones. Without it, containers are plain.
    """

    def __init__(self, saved: Leaves, given: Node | None) -> None:
        self.saved = saved
        self.simplified: set[str] = set()  # containers that have lost their class, or that of a key
        self.makers: dict[str, Make] = {}  # of values that replace the saved ones
        self._is_plain = given is None
        self._patterns = [node for node in given.walk() if node.kind] if given else []

    def build(self, name: str, pattern: Node | None = None) -> Any:
        """Return the value of this name."""
        if name in self.makers:
            return self.makers[name]()
        leaf = self.saved[name]
        if pattern and pattern.is_function and leaf.value == "null":
            return pattern.value
        if not leaf.is_container:
            return deserialize.deserialized(leaf, None)
        if not (pattern and pattern.kind):
            pattern = self._pattern_for(name)
        if pattern:
            pairs = zip(pattern.children.items(), leaf.children, strict=True)
            return pattern.rebuild({key: self.build(child, like) for (key, like), child in pairs})
        items = {self.key(child, name): self.build(child) for child in leaf.children}
        if leaf.origin and not self._is_plain:
            if (known := deserialize.known_container(leaf, items)) is not None:
                return known
            self.simplified.add(name)
        return deserialize.plain_container(leaf, items)

    def key(self, child: str, parent: str) -> Any:
        """Return the key of a saved item."""
        key = key_of(child, parent)
        if not isinstance(key, PrintedKey):
            return key
        self.simplified.add(parent)
        return str(key)

    def _pattern_for(self, name: str) -> Node | None:
        """Return a given object of this class and these shapes, as the model is for its copy."""
        if not (origin := self.saved[name].origin):
            return None
        outline = [
            (one.removeprefix(name), self.saved[one].shape) for one in below(self.saved, name)
        ]
        for node in self._patterns:
            if node.origin == origin and outline == [
                (one.name.removeprefix(node.name), () if one.kind else _shape_of(one.value))
                for one in node.walk()
            ]:
                return node
        return None


class Plan:
    """Matches a new run's state with the saved one before anything is changed; local.

    It raises ConfigError, or else `make` returns the restored state. Until then the leaves of the
    `builder` may be replaced. For `knows_start` and `ragged`, see `RunInfo` and `Merger`.
    """

    def __init__(
        self,
        builder: Builder,
        given: Node,
        new: Leaves,
        knows_start: bool,
        in_place: deserialize.InPlace,
        ragged: Container[str] = (),
    ) -> None:
        self._builder = builder
        self._saved = builder.saved
        self._new = new
        self._knows_start = knows_start
        self._ragged = ragged
        self._in_place = in_place
        self.make = self._plan(given)

    def _plan(self, node: Node) -> Make:
        old, new = self._saved.get(node.name), self._new[node.name]
        if node.is_function and (old is None or old.value == "null"):
            return lambda: node.value
        if node.name in self._builder.makers:
            return self._builder.makers[node.name]
        if old is None and node.name in self._ragged:
            return lambda: node.value
        if node.kind and (old is None or old.is_container):
            if old and self._is_resized(node, old):
                return self._resized(node, old)
            return self._item_by_item(node, old)
        if old is None or not _may_replace(old, new):
            raise self._mismatch(node.name)
        if node.kind or node.value is None or old.is_container:
            return partial(self._builder.build, node.name)
        return self._in_place.plan(node, lambda: self._saved[node.name])

    def _is_resized(self, node: Node, old: Leaf) -> bool:
        """Return whether it has other keys or another length, and not because of another model."""
        new = self._new[node.name]
        if new.form == old.form:  # the loop may have replaced a dict by a list
            return old.first_form == new.form and {old.kind, new.kind} == {"list", "dict"}
        if not node.children or new.form == old.first_form:
            return True
        # Version 1 has recorded neither its start nor empty containers.
        if self._knows_start or not all(child.leaves() for child in node.children.values()):
            return False
        # Then a list of numbers is taken for a history, and one of arrays for a model.
        leaves = [self._saved[name] for name in below(self._saved, node.name)]
        leaves += [self._new[one.name] for one in node.walk()]
        return node.kind == old.kind == "list" and not any(leaf.shape for leaf in leaves)

    def _resized(self, node: Node, old: Leaf) -> Make:
        # Version 1 takes a tuple, or a dict whose keys count from 0, for a list.
        is_alike = node.kind == old.kind or (old.kind == "list" and not old.first_form)
        is_alike |= {node.kind, old.kind} == {"list", "tuple"} and bool(node.children)
        if not is_alike or node.kind == "tree" or hasattr(node.value, "_fields"):
            return partial(self._builder.build, node.name)
        keys = {child.name: key for key, child in node.children.items()}
        items: dict[Any, Make] = {}
        for name in old.children:
            if name in keys:
                items[keys[name]] = self._plan(node.children[keys[name]])
            else:
                items[self._builder.key(name, node.name)] = partial(self._builder.build, name)
        return partial(filled, node, items)

    def _item_by_item(self, node: Node, old: Leaf | None) -> Make:
        unasked = [name for name in old.children if name not in self._new] if old else []
        for name in (name for top in unasked for name in below(self._saved, top)):
            if not (self._saved[name].is_container or name in self._new or name in self._ragged):
                raise self._mismatch(name)
        return partial(filled, node, {key: self._plan(one) for key, one in node.children.items()})

    def _mismatch(self, name: str) -> ConfigError:
        old, new = self._saved.get(name), self._new.get(name)
        was, now = (one.form[:300] if one else "nothing" for one in (old, new))
        return ConfigError(f"for {name}, the checkpoint has {was}, but restore got {now}")


def _may_replace(old: Leaf, new: Leaf) -> bool:
    stands_for_an_array = old.kind == "array" and (new.kind == "json" or new.size == 0)
    return new.is_placeholder or stands_for_an_array or old.has_had(new.form)


def filled(node: Node, items: dict[Any, Make]) -> Any:
    """Return a container like that of the node, with the items that these functions make."""
    return node.rebuild({key: make() for key, make in items.items()})


def _shape_of(value: Any) -> tuple[int, ...]:
    return described(value, "").shape if is_key(value) else tuple(getattr(value, "shape", ()))
