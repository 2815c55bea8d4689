"""Resumes the objects of a checkpoint on other ranks, by the rules of `checkpointing`."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from torch import nn
from torch.optim import Optimizer

from paropt_hpc.averaging import Averager
from paropt_hpc.averaging.state import options_of
from paropt_hpc.checkpointing.averagers import base_states, gossips, state_for
from paropt_hpc.checkpointing.leaves import Leaves
from paropt_hpc.checkpointing.merging import Merger, announce, warn_of_copies
from paropt_hpc.checkpointing.ownership import is_generator_state, is_own_value, own_values, shards
from paropt_hpc.checkpointing.reviving import revived
from paropt_hpc.checkpointing.trees import Node, tree_of
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError

States = dict[str, Any]  # by the name of the object
Read = Callable[[int], Mapping[str, Any]]  # returns the record of a saved rank


def of_averagers(comm: Communicator, saved: int, read: Read, others: Mapping[str, Any]) -> States:
    """Return the states that the Averagers among `others` load; collective."""

    def state(name: str, rank: int) -> Any:
        return read(rank)["others"][name]

    names = sorted(name for name, one in others.items() if isinstance(one, Averager))
    return {name: state_for(others[name], comm, saved, partial(state, name)) for name in names}


def merged(
    comm: Communicator, saved: int, read: Read, others: Mapping[str, Any], own: States
) -> States:
    """Return what replaces the states that this rank has taken from a saved one; collective."""
    averagers = {name: one for name, one in others.items() if isinstance(one, Averager)}
    # Groups of ranks with an Averager each may train different models.
    if all(one.comm.size < comm.size for one in averagers.values()):
        return with_new_generators(comm, saved, read, others, own)
    with comm.raise_on_all_ranks():
        first = read(0)["others"]
    gossiped = any("topology" in options_of(one.value) for one in base_states(tree_of(first)))
    if saved == comm.size and (gossips(averagers.values()) or not gossiped):
        return {}
    names = [name for name in others if name not in averagers]
    with comm.raise_on_all_ranks():
        taken = tree_of({name: own[name] for name in names})
        new = _new_states(others, names)

    def leaves(rank: int) -> Leaves:
        states = first | read(rank)["others"]  # only rank 0 has saved a model of DDP
        return _described(tree_of({name: states[name] for name in sorted(names)}).walk())

    merger = Merger(comm, saved, leaves, _described(new.walk()))
    divided = shards(merger, gossiped)
    means = merger.means(divided)
    kept, of_added_ranks = _belonging_to_ranks(merger, divided, new, others)
    if comm.size <= saved:
        of_added_ranks = []
    if comm.rank == 0:
        announce({one.name for one in kept + of_added_ranks}, set() if gossiped else set(means))
    values = {one.name: one.value for one in kept + of_added_ranks * (comm.rank >= saved)}
    for one in taken.leaves():
        if one.name in means:
            values[one.name] = revived(means[one.name], one.value)
    return dict(taken.replaced(values))


def _belonging_to_ranks(
    merger: Merger, divided: set[str], new: Node, others: Mapping[str, Any]
) -> tuple[list[Node], list[Node]]:
    """Return the new values that all ranks keep, and those that only added ranks do."""
    of_all, of_added = [], []
    for name, state in new.children.items():
        # Its lists and its random buffers are the same on all ranks, whatever they began as.
        is_replica = isinstance(others[name], nn.Module | Optimizer)
        for one in state.walk():
            is_shard = one.name in divided and not (is_replica and one.kind)
            if is_shard or (one.name in merger.ragged and hasattr(one.value, "shape")):
                of_all.append(one)
        for one in own_values(merger, state):
            if not is_replica or is_generator_state(one.value):
                of_added.append(one)
    return of_all, of_added


def with_new_generators(
    comm: Communicator, saved: int, read: Read, others: Mapping[str, Any], own: States
) -> States:
    """Return the states in which an added rank keeps its own generators; collective."""
    if comm.size <= saved:
        return {}
    with comm.raise_on_all_ranks():
        names = [name for name in others if _generators(tree_of(own[name]))]
        new = _generators(_new_states(others, names))
        taken = tree_of({name: own[name] for name in names})
    if comm.rank == 0:
        warn_of_copies({one.name for one in _generators(taken)} - {one.name for one in new})
    if not comm.gather_scalars(len(new)).any():
        return {}

    def leaves(generators: list[Node]) -> Leaves:
        return _described(leaf for one in generators for leaf in one.leaves())

    merger = Merger(
        comm, saved, lambda rank: leaves(_generators(tree_of(read(rank)["others"]))), leaves(new)
    )
    if comm.rank < saved:
        return {}
    values = {one.name: one.value for one in new if is_own_value(merger, one)}
    return dict(taken.replaced(values))


def _generators(tree: Node) -> list[Node]:
    return [node for node in tree.walk() if is_generator_state(node.value)]


def _new_states(others: Mapping[str, Any], names: Iterable[str]) -> Node:
    states = {}
    for name in names:
        # ZeRO has no state until it is consolidated, and a user's object may have none before use.
        with suppress(Exception):
            states[name] = others[name].state_dict()
    return tree_of(states)


def _described(nodes: Iterable[Node]) -> Leaves:
    found: Leaves = {}
    for node in nodes:
        with suppress(ConfigError, TypeError):  # such as a sparse tensor, which stays as saved
            found[node.name] = node.as_leaf()
    return found
