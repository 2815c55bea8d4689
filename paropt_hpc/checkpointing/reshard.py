"""The table for another number of ranks: which rule each value follows, or else the refusal."""

from collections.abc import Callable, Container
from typing import Any

import numpy as np

from paropt_hpc.checkpointing import reshard_rules as arithmetic
from paropt_hpc.checkpointing.merge_states import Merger
from paropt_hpc.checkpointing.pytree import key_of, listed, parent_of
from paropt_hpc.checkpointing.reshard_rules import CHOICES, Rule, Rules, as_argument
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, below, is_generator
from paropt_hpc.errors import ConfigError, on_every_rank

NEW = object()  # stands for the value that the new run has given


class Table:
    """Gives each value of a `merger` its rule, the same on all ranks; collective unless noted.

    Our own objects answer for all below the `known` names: floating-point arrays take their mean
    if `blends`. A value that is not in `rules` returns as any saved rank has had it.
    """

    def __init__(
        self, merger: Merger, given: Rules, known: Container[str], *, blends: bool = True
    ) -> None:
        self.rules: dict[str, Rule] = {}
        self.inherited: set[str] = set()  # known values that have differed, and get no mean
        self.ragged = merger.ragged
        self._merger = merger
        self._given = given
        self._known = known
        self._blends = blends
        self._faults: list[str] = []
        self._named = {self._name_of(key): rule for key, rule in given.items()}
        self._around = {one for name in self._named for one in _ancestors(name)}
        self._unruled = self._visit("state", None, is_known=False)

    @property
    def refuses(self) -> bool:
        """Whether a value lacks a rule, or has one that does not fit; local."""
        return bool(self._faults or self._unruled)

    def check(self, method: str, remark: str = "") -> None:
        """Raise ConfigError if it `refuses`, with the argument that the `method` needs."""
        if not self.refuses:
            return
        saved, size = self._merger.saved, self._merger.comm.size
        if self._faults:
            text = f"{self._faults[0]}; nothing is changed, so correct that rule"
        else:
            rules = {**self._given, **{self._key_of(k): one for k, one in self._unruled.items()}}
            fact = f"each of the {saved} rank(s) that have saved had its own"
            text = (
                f"{fact if saved > 1 else 'one rank has saved, but now each has its own'} "
                f"{listed(self._unruled)}, which {size} rank(s) would lose or blend; nothing is "
                f"changed. {remark}Resume as it was saved, or pass {method} this, with the rule "
                f"that suits each value among {CHOICES}: {as_argument(rules)}"
            )
        raise on_every_rank(ConfigError(self._merger.comm.gather_texts(text)[0]))

    def means(self) -> Leaves:
        """Return the values whose rule is the mean."""
        names = (name for name, rule in self.rules.items() if rule.verb == "mean")
        return {name: self._merger.mean(name) for name in names}

    def values(
        self, read: Callable[[int], Leaves], value: Callable[[int, str], Any]
    ) -> dict[str, Any]:
        """Return this rank's values of the other rules, from the leaves and values of saved ranks.

        `value` returns `NEW` for what a rank has not saved.
        """
        merger, comm, found = self._merger, self._merger.comm, {}
        rules = self.rules.items()
        parts = {name: self._parts(name, one) for name, one in rules if one.verb == "concatenate"}
        with comm.raise_on_all_ranks():
            for name, (verb, axis) in rules:
                if verb == "reset":
                    found[name] = NEW
                elif verb in ("first", "own"):
                    found[name] = value(comm.rank if verb == "own" else 0, name)
                elif verb == "sum" and merger.leaves[name].is_container:
                    found[name] = arithmetic.total_by_key(value(one, name) for one in merger.share)
                elif verb == "sum":
                    terms = [leaves[name] for leaves in merger.share.values()]
                    found[name] = arithmetic.total(merger.leaves[name], terms, name)
                elif name in parts and merger.leaves[name].is_container:
                    lists = (value(one, name)[at] for one, at in parts[name].items())
                    found[name] = [item for one in lists for item in one]
                elif name in parts:
                    arrays = ((read(one)[name], at) for one, at in parts[name].items())
                    found[name] = arithmetic.joined(merger.leaves[name], arrays, axis, name)
            for name in found.keys() - merger.new.keys() if comm.rank >= merger.saved else ():
                if found[name] is NEW and self.rules[name].verb == "own":
                    raise ConfigError(
                        f"an added rank has no {name} of its own, and would repeat another's; give "
                        'it one before it resumes, or the rule "first"'
                    )
        return found

    def _parts(self, name: str, rule: Rule) -> dict[int, slice]:
        merger, comm, first = self._merger, self._merger.comm, self._merger.leaves[name]
        lengths = np.zeros(merger.saved + comm.size, np.int64)
        with comm.raise_on_all_ranks():
            for rank, leaves in merger.share.items():
                lengths[rank] = _length(leaves.get(name), first, rule.axis)
                if lengths[rank] < 0:
                    raise ConfigError(
                        f"{name} of the saved ranks 0 and {rank} cannot be joined along axis "
                        f"{rule.axis}; name another axis or rule"
                    )
        lengths[merger.saved + comm.rank] = max(0, _length(merger.new.get(name), first, rule.axis))
        saved, wanted = np.split(comm.allreduce(lengths), [merger.saved])
        return arithmetic.overlaps(saved, wanted, comm.rank)

    def _visit(self, name: str, rule: Rule | None, *, is_known: bool) -> dict[str, Rule]:
        """Fill in `rules`, and return the values that lack one, each with a proposal."""
        merger, rule = self._merger, self._named.get(name, rule)
        leaf, is_ragged = merger.leaves.get(name), name in merger.ragged
        is_known |= name in self._known
        is_taken = rule is not None and rule.verb in ("first", "own", "reset")
        if leaf and not (is_taken or name in self._named) and is_generator(merger.leaves, name):
            if not merger.differing.isdisjoint(below(merger.leaves, name)):
                self.rules[name] = Rule("own")
        elif leaf and leaf.is_container and self._has_items_apart(name, rule, is_taken):
            count, unruled = len(self.rules), dict[str, Rule]()
            others = (one for one in merger.partial if parent_of(one) == name) if is_ragged else ()
            for child in dict.fromkeys([*leaf.children, *sorted(others)]):
                unruled |= self._visit(child, rule, is_known=is_known)
            return self._as_one(name, unruled) if unruled and len(self.rules) == count else unruled
        elif rule:
            self._follow(name, rule, is_taken)
        elif name in merger.differing:
            if not is_known or name in merger.reshaped:
                return {name: self._proposal(name)}
            if self._blends and leaf and leaf.is_floating and not is_ragged:
                self.rules[name] = Rule("mean")
            else:
                self.inherited.add(name)
        return {}

    def _has_items_apart(self, name: str, rule: Rule | None, is_taken: bool) -> bool:
        """Return whether each item of a container follows a rule by itself."""
        kind = self._merger.leaves[name].kind
        if name in self._merger.ragged:
            return kind == "dict" and (name in self._around or rule is None)
        joins = rule is not None and rule.verb == "concatenate" and kind == "list"
        return name in self._around or not (is_taken or joins)

    def _as_one(self, name: str, unruled: dict[str, Rule]) -> dict[str, Rule]:
        """Return a container in place of its items without a rule, if one rule fits them all."""
        leaves, is_ragged = self._merger.leaves, name in self._merger.ragged
        leaf = leaves[name]
        are_numbers = all(leaves[one].is_numeric and not leaves[one].shape for one in leaf.children)
        if name in self._around or (name == "state" and not (is_ragged and are_numbers)):
            return unruled
        if is_ragged or (leaf.kind == "list" and (are_numbers or leaf.first_form)):
            return {name: self._proposal(name)}
        rule, *others = set(unruled.values())
        is_uniform = list(unruled) == leaf.children and leaf.size > 1 and not others
        joins_items = (leaf.kind, rule.verb) == ("list", "concatenate")
        return {name: rule} if is_uniform and not joins_items else unruled

    def _follow(self, name: str, rule: Rule, is_taken: bool) -> None:
        merger, leaf = self._merger, self._merger.leaves.get(name)
        if is_taken or leaf is None or name in merger.partial:
            fits = is_taken  # a rank whose saved state lacks the key has no place for a sum
        elif rule.verb == "concatenate":
            fits = _length(leaf, leaf, rule.axis) >= 0
        elif name in merger.ragged:
            fits = rule.verb == "sum" and leaf.kind == "dict"
        else:
            fits = leaf.is_numeric
        if fits and (rule.verb != "mean" or name in merger.differing):
            self.rules[name] = rule
        elif not fits and (name in self._named or name in merger.differing):
            joins = rule.verb == "concatenate"
            need = "lists, or arrays with that axis," if joins else "numbers of one shape"
            self._faults.append(f"the rule {rule} for {name} needs {need} on all saved ranks")

    def _proposal(self, name: str) -> Rule:
        """Return a rule that fits. Only the user knows whether it is the right one."""
        merger, leaf = self._merger, self._merger.leaves.get(name)
        if leaf is None or name in merger.partial:
            return Rule("own")
        if leaf.shape and (name in merger.ragged or name in merger.reshaped):
            others = (one[name] for one in (*merger.share.values(), merger.new) if name in one)
            pairs = (pair for one in others for pair in enumerate(one.shape[: len(leaf.shape)]))
            return Rule("concatenate", next((i for i, n in pairs if n != leaf.shape[i]), 0))
        items = [merger.leaves[one] for one in below(merger.leaves, name)]
        if leaf.kind == "list" and (name in merger.ragged or leaf.first_form):
            return Rule("concatenate" if name in merger.ragged else "first")
        is_even = leaf.kind == "dict" or merger.ragged.isdisjoint(below(merger.leaves, name))
        adds = is_even and all(one.is_numeric or one.is_container for one in items)
        return Rule("sum" if adds and merger.saved > 1 else "own")

    def _name_of(self, key: str | int) -> str:
        """Return the name of the value that the user means."""
        merger, root = self._merger, self._merger.leaves["state"]
        fields = root.detail.split() if root.kind == "tuple" else []
        place = fields.index(key) if key in fields else key
        names = [f"state[{place!r}]", f"state.{key}", str(key)]
        if saved := [name for name in names if name in merger.leaves or name in merger.partial]:
            return saved[0]
        # The loop may not have made it yet. Rank 0 decides, since the others may have no state.
        places = [*names, *_ancestors(names[-1])] if str(key).startswith("state") else names
        new = [(name, merger.new[name]) for name in places if name in merger.new]
        is_given = any(name in names or leaf.is_placeholder for name, leaf in new[:1])
        if not merger.comm.gather_scalars(is_given)[0]:
            known = listed(root.children) or "only state"
            self._faults.append(f"redistribute names {key!r}, but the checkpoint has {known}")
        return names[0]

    def _key_of(self, name: str) -> str | int:
        """Return the shortest key for a rule."""
        key = key_of(name, "state") if parent_of(name) == "state" else name
        is_plain = type(key) in (str, int) and name in (f"state[{key!r}]", f"state.{key}")
        return key if is_plain else name


def _ancestors(name: str) -> list[str]:
    return [parent, *_ancestors(parent)] if (parent := parent_of(name)) else []


def _length(leaf: Leaf | None, first: Leaf, axis: int) -> int:
    """Return the length along an axis; -1 if the value cannot be joined with `first` there."""
    if leaf is None or leaf.kind != first.kind or len(leaf.shape) != len(first.shape):
        return -1
    if leaf.kind == "list":
        return -1 if axis else leaf.size
    if leaf.kind != "array" or not -len(leaf.shape) <= axis < len(leaf.shape):
        return -1
    fits = np.array_equal(np.delete(leaf.shape, axis), np.delete(first.shape, axis))
    return leaf.shape[axis] if fits else -1
