"""Resumes the objects of a checkpoint on other ranks, by the table of `checkpointing`."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from paropt_hpc.averaging import Averager
from paropt_hpc.averaging.state import is_state, options_of
from paropt_hpc.checkpointing.averager_states import base_states, gossips, state_for
from paropt_hpc.checkpointing.deserialize import deserialized
from paropt_hpc.checkpointing.merge_states import Merger, union
from paropt_hpc.checkpointing.pytree import Node, tree_of
from paropt_hpc.checkpointing.reshard import NEW, Table
from paropt_hpc.checkpointing.reshard_rules import Rules, as_argument, parsed_rules
from paropt_hpc.checkpointing.serialize import Leaf, Leaves, digest_of
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.rank_errors import agree
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import fixed_nodes
from paropt_hpc.torch.optimizers import is_zero
from paropt_hpc.torch.reshard_report import ReshardReport

States = dict[str, Any]  # by the name of the object
Read = Callable[[int], Mapping[str, Any]]  # returns the record of a saved rank
_OF_AN_OPTIMIZER = Optimizer, LRScheduler, GradScaler


def agreed_rules(comm: Communicator, redistribute: Any) -> Rules:
    """Return the rules of that argument, or raise ConfigError on all ranks; collective."""
    with comm.raise_on_all_ranks():
        rules = parsed_rules(redistribute)
    agree(comm, [as_argument(rules)], "pass the same redistribute")
    return rules


def of_averagers(comm: Communicator, saved: int, read: Read, others: Mapping[str, Any]) -> States:
    """Return the states that the Averagers among `others` load; collective."""

    def state(name: str, rank: int) -> Any:
        return read(rank)["others"][name]

    names = sorted(name for name, one in others.items() if isinstance(one, Averager))
    return {name: state_for(others[name], comm, saved, partial(state, name)) for name in names}


class Resharder:
    """The caller's objects, with the user's `rules` for other ranks; collective.

    Those that are `known`, optimizers, schedules and a module's buffers need no rule.
    """

    def __init__(
        self, comm: Communicator, others: Mapping[str, Any], rules: Rules, known: Iterable[str] = ()
    ) -> None:
        self._comm = comm
        self._averagers = {k: one for k, one in others.items() if isinstance(one, Averager)}
        # These have rules of their own for other ranks.
        apart = {name for name, one in others.items() if isinstance(one, Averager) or is_zero(one)}
        self._others = {name: others[name] for name in sorted(others.keys() - apart)}
        self._rules = rules
        self._known = set(known)

    def merged(
        self, saved: int, read: Read, own: States, report: ReshardReport, *, may_blend: bool = True
    ) -> States:
        """Return what replaces the states that this rank has taken from one of the `saved`."""
        comm = self._comm
        with comm.raise_on_all_ranks():
            # The same ranks may each have a disk of their own.
            first = read(comm.rank if saved == comm.size else 0).get("others", {})
            ours = [one for name, one in first.items() if name in self._averagers or is_state(one)]
            headers = [one.value for one in base_states(tree_of(ours)) if may_blend]
        # Groups of ranks with an Averager each may train different models.
        headers = [one for one in headers if one["size"] == saved]
        gossiped = any("topology" in options_of(one) for one in headers)
        if saved == comm.size and (gossips(self._averagers.values()) or not gossiped):
            return {}

        @lru_cache(4)
        def nodes(rank: int) -> dict[str, Node]:
            states = first | read(rank).get("others", {})  # only rank 0 has a model of DDP
            return _by_name(tree_of({name: states[name] for name in self._others}))

        def leaves(rank: int) -> Leaves:
            return _described(nodes(rank).values())

        def value(rank: int, name: str) -> Any:
            return nodes(rank)[name].value if rank < saved and name in nodes(rank) else NEW

        with comm.raise_on_all_ranks():
            new = _by_name(_new_states(self._others))
            given = _described(new.values())
            taken = tree_of({name: own[name] for name in self._others})
        table = self._table(Merger(comm, saved, leaves, given), new, blends=bool(headers))
        with fixed_nodes.asked_for_if_refused(comm, saved):
            table.check("load")
        values, means = table.values(lru_cache(4)(leaves), value), table.means()
        values |= {k: new[k].value if k in new else None for k, x in values.items() if x is NEW}
        values |= {name: deserialized(leaf, None) for name, leaf in means.items()}
        report.has_followed_rules = bool(table.rules)
        report.taken |= table.inherited
        return dict(taken.replaced(values))

    def fix_nodes(self) -> None:
        """Keep ``paropt run`` to these nodes if others would refuse the present states."""
        comm = self._comm
        if not fixed_nodes.may_change(comm):
            return
        try:
            with comm.raise_on_all_ranks():
                nodes = _by_name(_new_states(self._others))
                own = _described(nodes.values())
        except ConfigError:  # such as a cycle, which only the same ranks can load
            fixed_nodes.record(comm, comm.size)
            return
        blends = any(one.comm.size == comm.size for one in self._averagers.values())
        if self._table(Merger.before_saving(comm, own, own), nodes, blends=blends).refuses:
            fixed_nodes.record(comm, comm.size)

    def _table(self, merger: Merger, new: Mapping[str, Node], *, blends: bool) -> Table:
        known = set()
        for name, one in self._others.items():
            top, is_module = f"state[{name!r}]", isinstance(one, nn.Module)
            # A single saved rank has one model, however the new ones have begun.
            is_model = is_module and (blends or merger.saved == 1)
            if is_model or name in self._known or isinstance(one, _OF_AN_OPTIMIZER):
                known.add(top)
            elif is_module and top in new:
                params = set(map(_address, one.parameters())) - {0}
                known |= {x.name for x in new[top].leaves() if _address(x.value) not in params}
        return Table(merger, self._rules, union(self._comm, known), blends=blends)


def fingerprint(others: Mapping[str, Any]) -> str:
    """Return a text that changes with the states of these objects; local."""
    return digest_of(_described(_new_states(others).walk()))


def _address(value: Any) -> int:
    with suppress(RuntimeError, ValueError):  # a sparse or lazy tensor has none
        return value.data_ptr() if isinstance(value, Tensor) else 0
    return 0


def _by_name(tree: Node) -> dict[str, Node]:
    return {one.name: one for one in tree.walk()}


def _new_states(others: Mapping[str, Any]) -> Node:
    states = {}
    for name, one in others.items():
        # ZeRO has no state until it is consolidated, and a user's object may have none before use.
        with suppress(Exception):
            states[name] = one.state_dict()
    return tree_of(states)


def _described(nodes: Iterable[Node]) -> Leaves:
    found: Leaves = {}
    for node in nodes:
        try:
            found[node.name] = node.as_leaf()
        except (ConfigError, TypeError, RuntimeError):  # such as a set or a sparse tensor
            found[node.name] = _opaque(node.value)
    return found


def _opaque(value: Any, depth: int = 3) -> Leaf:
    """Describe a value just enough to tell whether it has differed, which its address does not."""
    if isinstance(value, set | frozenset):
        return Leaf("opaque", repr(sorted(map(repr, value))))
    if depth and not isinstance(value, Tensor) and (attributes := getattr(value, "__dict__", None)):
        parts = [_opaque(one.value, depth - 1).value for one in tree_of(dict(attributes)).leaves()]
        return Leaf("opaque", repr(parts))
    with suppress(ConfigError, TypeError, RuntimeError):
        return Leaf("opaque", tree_of(value).as_leaf().value)
    return Leaf("opaque", repr(value).partition(" at 0x")[0])
