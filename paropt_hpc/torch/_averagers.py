"""Resumes the objects of a checkpoint that has an `Averager`, by the rules of `checkpointing`."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from paropt_hpc.averaging import Averager
from paropt_hpc.averaging.state import is_state, options_of
from paropt_hpc.averaging.structure import structure_of
from paropt_hpc.checkpointing.averagers import gossips, state_for
from paropt_hpc.checkpointing.leaves import Leaves, described, named, revived
from paropt_hpc.checkpointing.merging import Merger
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


def merged(comm: Communicator, saved: int, read: Read, others: Mapping[str, Any]) -> States:
    """Return the states of the other objects, or none if each rank takes a saved rank's."""
    if not (averagers := {k: one for k, one in others.items() if isinstance(one, Averager)}):
        return {}
    with comm.raise_on_all_ranks():
        first = read(0)["others"]
    gossiped = any("topology" in options_of(one) for one in first.values() if is_state(one))
    # Groups of ranks with an Averager each may train different models.
    if all(one.comm.size < comm.size for one in averagers.values()):
        return {}
    if saved == comm.size and (gossips(averagers.values()) or not gossiped):
        return {}
    with comm.raise_on_all_ranks():
        first = {name: first[name] for name in others if name not in averagers}
        new: States = {}
        for name in first:
            with suppress(RuntimeError):  # ZeRO has no state until it is consolidated
                new |= named({name: others[name].state_dict()})

    def leaves(rank: int) -> Leaves:
        own = read(rank)["others"]  # only rank 0 has saved a model of DDP
        return _described(named({name: own.get(name, one) for name, one in first.items()}))

    merger, values = Merger(comm, saved, leaves, _described(new)), named(first)
    values |= {name: revived(leaf, values[name]) for name, leaf in merger.means().items()}
    values |= {name: new[name] for name in merger.kept & new.keys() & values.keys()}
    return dict(structure_of(first).rebuilt(first, iter(values.values()), in_place=True))


def _described(values: Mapping[str, Any]) -> Leaves:
    found: Leaves = {}
    for name, one in values.items():
        with suppress(ConfigError, TypeError):  # such as a sparse tensor, which stays rank 0's
            found |= {name: described(one, name)} if hasattr(one, "shape") else {}
    return found
