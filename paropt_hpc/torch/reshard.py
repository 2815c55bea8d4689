"""Resumes the objects of a checkpoint on other ranks, by the rules of `checkpointing`."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from paropt_hpc.averaging import Averager
from paropt_hpc.averaging.state import options_of
from paropt_hpc.checkpointing import per_rank_values, reshard_report
from paropt_hpc.checkpointing.averager_states import base_states, gossips, state_for
from paropt_hpc.checkpointing.deserialize import deserialized
from paropt_hpc.checkpointing.merge_states import Merger, union
from paropt_hpc.checkpointing.per_rank_values import is_generator_state, is_own_value, own_values
from paropt_hpc.checkpointing.pytree import Node, tree_of
from paropt_hpc.checkpointing.reshard_losses import ReshardLosses, refusal, starts_of
from paropt_hpc.checkpointing.reshard_report import ReshardReport, differing_values, mixed_by_gossip
from paropt_hpc.checkpointing.serialize import Leaf, Leaves
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch.optimizers import is_zero

States = dict[str, Any]  # by the name of the object
Read = Callable[[int], Mapping[str, Any]]  # returns the record of a saved rank
_REMEDY = "save the whole of it on every rank, and divide it in load_state_dict"


def of_averagers(comm: Communicator, saved: int, read: Read, others: Mapping[str, Any]) -> States:
    """Return the states that the Averagers among `others` load; collective."""

    def state(name: str, rank: int) -> Any:
        return read(rank)["others"][name]

    names = sorted(name for name, one in others.items() if isinstance(one, Averager))
    return {name: state_for(others[name], comm, saved, partial(state, name)) for name in names}


class Resharder:
    """The objects of a `Checkpointer`, and what so many ranks have `saved` of them; collective.

    `report` gets the values that do not return as they were saved; it is complete on rank 0.
    """

    def __init__(
        self,
        comm: Communicator,
        saved: int,
        read: Read,
        others: Mapping[str, Any],
        report: ReshardReport,
    ) -> None:
        self._comm = comm
        self._saved = saved
        self._read = read
        self._others = others
        self._report = report
        # Each has rules of its own for other ranks.
        apart = {name for name, one in others.items() if isinstance(one, Averager) or is_zero(one)}
        self._names = sorted(others.keys() - apart)

    def merged(self, own: States) -> States:
        """Return what replaces the states that this rank has taken from a saved one."""
        comm = self._comm
        averagers = [one for one in self._others.values() if isinstance(one, Averager)]
        # Groups of ranks with an Averager each may train different models.
        if all(one.comm.size < comm.size for one in averagers):
            states = self.with_new_generators(own)
            if self._saved != comm.size:
                self.name_differing_values()
            return states
        with comm.raise_on_all_ranks():
            # The same ranks may each have a disk of their own.
            first = self._read(comm.rank if self._saved == comm.size else 0)["others"]
        headers = [one.value for one in base_states(tree_of(first))]
        gossiped = any("topology" in options_of(one) for one in headers)
        if self._saved == comm.size and (gossips(averagers) or not gossiped):
            return {}
        with comm.raise_on_all_ranks():
            taken = tree_of({name: own[name] for name in self._names})
            new = _new_states(self._others, self._names)
            first = self._read(0)["others"]
        merger = self._merger(first, self._names, new)
        self._report.mixed = mixed_by_gossip(merger.leaves, headers)
        return dict(taken.replaced(self._replacements(merger, taken, new, gossiped)))

    def name_differing_values(self) -> None:
        """Note what has differed between the ranks, where each takes the states of a saved one."""
        with self._comm.raise_on_all_ranks():
            last = self._read(self._saved - 1).get("others", {})
            names = [name for name in self._names if name in last]  # not DDP's, which are equal
            # The new values tell what is a shard, and what one rank would have had apart.
            asked = [name for name in names if self._saved == 1 or _has_arrays(last[name])]
            new = _new_states(self._others, asked)
        merger = self._merger({}, names, new)
        self._report.taken |= set(differing_values(merger, self._report.reset))

    def with_new_generators(self, own: States) -> States:
        """Return the states in which an added rank keeps its own generators."""
        comm = self._comm
        if comm.size <= self._saved:
            return {}
        with comm.raise_on_all_ranks():
            names = [name for name in self._others if _generators(tree_of(own[name]))]
            new = _generators(_new_states(self._others, names))
            taken = tree_of({name: own[name] for name in names})
        self._report.repeated |= _names(_generators(taken)) - _names(new)
        if not comm.gather_scalars(len(new)).any():
            return {}

        def leaves(generators: list[Node]) -> Leaves:
            return _described(leaf for one in generators for leaf in one.leaves())

        def read(rank: int) -> Leaves:
            return leaves(_generators(tree_of(self._read(rank)["others"])))

        merger = Merger(comm, self._saved, read, leaves(new))
        values = {one.name: one.value for one in new if is_own_value(merger, one)}
        self._report.reset |= values.keys()
        return {} if comm.rank < self._saved else dict(taken.replaced(values))

    def _merger(self, first: States, names: list[str], new: Node) -> Merger:
        def leaves(rank: int) -> Leaves:
            states = first | self._read(rank).get("others", {})  # only rank 0 has a model of DDP
            chosen = {name: states[name] for name in names if name in states}
            return _described(tree_of(chosen).walk(), _opaque)

        comm, given = self._comm, _described(new.walk())
        merger = Merger(comm, self._saved, leaves, given)
        if self._saved != comm.size:
            self._refuse_shards(merger, leaves, given)
        return merger

    def _refuse_shards(self, merger: Merger, read: Callable[[int], Leaves], new: Leaves) -> None:
        """Raise ConfigError for arrays that the ranks have divided among them, and changed."""
        comm = self._comm
        resized = (merger.reshaped & merger.differing) | merger.ragged | merger.divided
        names = resized & merger.refilled & new.keys()
        names = union(comm, {name for name in names if merger.leaves[name].kind == "array"})
        if names and (lost := ReshardLosses(comm, merger, read, new).of_shards(names)):
            raise refusal(lost, self._saved, comm.size, _REMEDY)

    def _replacements(self, merger: Merger, taken: Node, new: Node, gossiped: bool) -> States:
        """Return the values, by their names in the tree, that come from no single saved rank."""
        comm = self._comm
        divided = per_rank_values.shards(merger, gossiped)
        of_all, of_added = _belonging_to_ranks(merger, divided, new, self._others)
        shards = union(comm, _names(of_all))
        plain = [
            one.name for key, one in taken.children.items() if not _is_replica(self._others[key])
        ]
        objects = {name for name in plain if _would_mix(merger, name, shards)}
        lists, ragged = _whole_lists(merger, plain, new)
        lists = union(comm, lists)
        means = merger.means(merger.averaged(divided | merger.within(objects | lists | ragged)))

        def are_outside(nodes: list[Node], tops: set[str]) -> list[Node]:
            inside = {one.name for top in new.walk() if top.name in tops for one in top.walk()}
            return [one for one in nodes if one.name not in inside]

        of_all = are_outside(of_all, objects)
        of_added = are_outside(of_added, objects) if comm.size > self._saved else []
        loose = _names(are_outside(of_added, lists)) | lists
        of_added = [one for one in of_added if one.name in loose or is_generator_state(one.value)]

        report = self._report
        report.reset |= union(comm, _names(of_all + of_added))
        report.averaged |= means.keys()
        report.taken |= objects | set(
            differing_values(merger, report.reset | report.averaged, lists)
        )
        report.repeated |= objects if comm.size > self._saved else set()
        values = {one.name: one.value for one in of_all + of_added * (comm.rank >= self._saved)}
        leaves = [one for one in taken.leaves() if one.name in means]
        return values | {one.name: deserialized(means[one.name], one.value) for one in leaves}


def differing_tensors(comm: Communicator, others: Mapping[str, Any]) -> set[str]:
    """Return the arrays of these objects that differ between the ranks, but not gossip's."""
    with comm.raise_on_all_ranks():
        averagers = [name for name, one in others.items() if isinstance(one, Averager)]
        leaves = _described(_without_generators(_new_states(others, others.keys() - averagers)))
        headers = [one.value for one in base_states(_new_states(others, averagers))]
    return reshard_report.differing_arrays(comm, leaves) - mixed_by_gossip(leaves, headers)


def fingerprint(others: Mapping[str, Any]) -> str:
    """Return a text that changes with the states of these objects; local."""
    return repr(starts_of(_described(_new_states(others, others).walk(), _opaque)))


def _has_arrays(state: Any) -> bool:
    """Return whether it has any besides the state of a generator."""
    return any(getattr(one.value, "ndim", 0) for one in _without_generators(tree_of(state)))


def _without_generators(tree: Node) -> list[Node]:
    skipped = {leaf.name for one in _generators(tree) for leaf in one.leaves()}
    return [one for one in tree.leaves() if one.name not in skipped]


def _is_replica(one: Any) -> bool:
    """Return whether its lists and random buffers are the same on all ranks, however they began."""
    return isinstance(one, nn.Module | Optimizer)


def _belonging_to_ranks(
    merger: Merger, divided: set[str], new: Node, others: Mapping[str, Any]
) -> tuple[list[Node], list[Node]]:
    """Return the new values that all ranks keep, and those that only added ranks do."""
    of_all, of_added = [], []
    for name, state in new.children.items():
        is_replica = _is_replica(others[name])
        for one in state.walk():
            is_shard = one.name in divided and not (is_replica and one.kind)
            if is_shard or (one.name in merger.ragged and hasattr(one.value, "shape")):
                of_all.append(one)
        for one in own_values(merger, state):
            if not is_replica or is_generator_state(one.value):
                of_added.append(one)
    return of_all, of_added


def _would_mix(merger: Merger, name: str, shards: set[str]) -> bool:
    """Return whether an object has shards, and further values that differed between the ranks."""
    names = merger.within([name])
    rest = names - merger.within(shards & names)
    differing = (one for one in rest & merger.differing if not merger.leaves[one].is_container)
    return rest != names and bool(any(differing) or rest & merger.ragged)


def _whole_lists(merger: Merger, objects: list[str], new: Node) -> tuple[set[str], set[str]]:
    """Return the lists that have grown or hold records, and those of unequal lengths."""
    given = {one.name: one.as_leaf() for one in new.walk() if one.kind}

    def is_taken(name: str) -> bool:
        saved = merger.leaves[name]
        if name in given and given[name].form != saved.form:
            return True
        kinds = {leaf.is_floating for leaf in per_rank_values.differing_leaves(merger, name)}
        return saved.kind == "list" and (name not in given or len(kinds) == 2)

    def found(test: Callable[[str], bool]) -> set[str]:
        return {one for name in objects for one in per_rank_values.whole_lists(merger, test, name)}

    return found(is_taken), found(merger.ragged.__contains__)


def _names(nodes: Iterable[Node]) -> set[str]:
    return {one.name for one in nodes}


def _generators(tree: Node) -> list[Node]:
    return [node for node in tree.walk() if is_generator_state(node.value)]


def _new_states(others: Mapping[str, Any], names: Iterable[str]) -> Node:
    states = {}
    for name in names:
        # ZeRO has no state until it is consolidated, and a user's object may have none before use.
        with suppress(Exception):
            states[name] = others[name].state_dict()
    return tree_of(states)


def _described(nodes: Iterable[Node], fallback: Callable[[Any], Leaf] | None = None) -> Leaves:
    found: Leaves = {}
    for node in nodes:
        try:
            found[node.name] = node.as_leaf()
        except (ConfigError, TypeError, RuntimeError):  # such as a set or a sparse tensor
            if fallback:
                found[node.name] = fallback(node.value)
    return found


def _opaque(value: Any) -> Leaf:
    """Describe a value that stays as saved, just enough to tell whether it has differed."""
    content = sorted(map(repr, value)) if isinstance(value, set | frozenset) else value
    return Leaf("opaque", repr(getattr(content, "__dict__", None) or content))
