"""The state of an `Averager` for the present ranks and options, from those of a checkpoint."""

import logging
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from paropt_hpc.averaging import Averager
from paropt_hpc.averaging import state as states
from paropt_hpc.averaging.arrays.leaves import is_tensor
from paropt_hpc.averaging.averager import engine_of
from paropt_hpc.averaging.gossip_step import GossipStep
from paropt_hpc.checkpointing.pytree import Node, tree_of
from paropt_hpc.checkpointing.serialize import Leaves
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.reducer import SavedJob
from paropt_hpc.runs.checkpoint import inherited_ranks

State = dict[str, Any]
Read = Callable[[int], State]  # returns the state of a saved rank

_FORMS = re.compile(r"averager \d+/arrays")
_OF_THE_GRAPH = re.compile(r"checksum \w+|mixing_momentum=[\d.]+")  # they change with the ranks


def gossips(averagers: Iterable[Averager]) -> bool:
    """Return whether any of them does."""
    return any(engine_of(one).method.gossips for one in averagers)


def headers_in(leaves: Leaves, ranks: int) -> list[State]:
    """Return the options and arrays of each `Averager` among a rank's leaves that spans all."""
    prefixes = [name.removesuffix("arrays") for name in leaves if _FORMS.fullmatch(name)]
    prefixes = [one for one in prefixes if leaves[f"{one}size"].load() == ranks]
    return [{key: leaves[one + key].load() for key in ("options", "arrays")} for one in prefixes]


def fresh_state(averager: Averager, reason: str = "") -> State:
    """Return the state of a new `Averager`, with a warning if there is a reason."""
    if reason and averager.comm.rank == 0:
        logging.getLogger(__name__).warning("paropt: %s, so the Averager starts afresh", reason)
    return states.blank(engine_of(averager).method.saved_options, averager.comm)


def state_for(averager: Averager, comm: Communicator, saved: int, read: Read) -> State:
    """Return what this rank loads after so many ranks have saved; collective over `comm`.

    What a subclass has put around or beside our state returns as a saved rank has had it.
    """
    if not has_own_state(averager):
        return _base_state_for(averager, comm, saved, read)
    with comm.raise_on_all_ranks():
        tree = tree_of(read(comm.rank % saved))
        bases = base_states(tree)
    if not comm.gather_scalars(len(bases) == 1).all():
        return tree.value
    base = _base_state_for(
        averager, comm, saved, lambda rank: base_states(tree_of(read(rank)))[0].value
    )
    ours = {key: base[key] for key in fresh_state(averager)}
    return tree.replaced({bases[0].name: {**bases[0].value, **ours}})


def has_own_state(averager: Averager) -> bool:
    """Return whether a subclass has changed `state_dict`."""
    return type(averager).state_dict is not Averager.state_dict


def base_states(tree: Node) -> list[Node]:
    """Return the states of the class `Averager` itself in a tree, but none inside another."""
    if states.is_state(tree.value):
        return [tree]
    return [found for child in tree.children.values() for found in base_states(child)]


def _base_state_for(averager: Averager, comm: Communicator, saved: int, read: Read) -> State:
    method, group = engine_of(averager).method, averager.comm
    with comm.raise_on_all_ranks():
        state = read(comm.rank if saved == comm.size else 0)
        states.check_version(state)
    place = saved, state["rank"], state["size"]
    has_moved = comm.gather_scalars(place != (comm.size, group.rank, group.size)).any()
    old, new = states.options_of(state), method.saved_options
    if not states.fit(*(_OF_THE_GRAPH.sub("", one) if has_moved else one for one in (old, new))):
        return fresh_state(averager, f"the checkpoint has {old}, but the options are now {new}")
    if not has_moved:
        return state
    outline = states.outline(state)
    if isinstance(method, GossipStep) or outline.is_template:
        return fresh_state(averager)  # nothing is unsent
    if not state["state"]:
        return state
    if (state["size"], group.size) != (saved, comm.size):
        return fresh_state(averager, "its group of ranks has changed")
    tensors = any(map(is_tensor, states.flattened(state).values()))
    header = fresh_state(averager) | {key: state[key] for key in ("averager", "calls")}
    # Of rank 0's state, only the counters and the held gradients stay in memory.
    shapes = states.saved_shapes(state, method)
    own, held = states.contents(state)
    counters = method.counters(own)
    del own
    state = states.assembled(header, outline, dict(counters), held)
    job = SavedJob(
        saved, *inherited_ranks(saved, group.rank, group.size), partial(_rank_and_state, read)
    )
    own = method.resharded(counters, shapes, job)
    return state | {"state": states.exported(own, tensors=True) if tensors else own}


def _rank_and_state(read: Read, number: int) -> tuple[int, State]:
    state = read(number)
    return state["rank"], states.contents(state)[0]
