"""Collects the record of a rank, and restores it: on the same ranks, or on fewer or more."""

import copy
import dataclasses
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from paropt_hpc._util.nested import converted
from paropt_hpc._util.tensors import as_array
from paropt_hpc.errors import DataError
from paropt_hpc.runs.file_waits import MAX_PAUSE
from paropt_hpc.torch.periodic_sync.collective import PendingCollective
from paropt_hpc.torch.periodic_sync.device.transfers import HOST
from paropt_hpc.torch.periodic_sync.final_residuals import NO_TREND
from paropt_hpc.torch.periodic_sync.model_tensors import Replica
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.replica_group import FOLLOWER, ReplicaGroup
from paropt_hpc.torch.periodic_sync.rounds import Progress, Rounds
from paropt_hpc.torch.periodic_sync.settings import Arguments, Settings
from paropt_hpc.torch.periodic_sync.state.model import ModelState
from paropt_hpc.torch.periodic_sync.state.optimizers import OptimizerState
from paropt_hpc.torch.periodic_sync.tensor_consistency import equalize

Record = dict[str, Any]


def _collect_exchange(rounds: Rounds, *, lasting: bool) -> dict[str, Any]:
    """Return the state; if `lasting`, one that further steps do not change."""
    pending, outer, exchange = rounds.arrived(), rounds.outer, rounds.scheme.state_dict()
    # A loader asks for a state to overwrite, also after a failure.
    outer.end_export(overwritten=lasting)
    exports = lasting and exchange is None  # an exchange would write into the shared residual
    vectors = outer.export() if exports else outer.vectors
    state = {
        "settings": tuple(outer.settings),
        "vectors": {name: one for name, one in vectors.items() if pending or name != "snapshot"},
        "ahead": list(outer.ahead),
        "progress": dataclasses.asdict(rounds.progress),
        "flight": pending and pending.state_dict(),
        "restarts": dict(rounds.restarts.pending),
        "edits": rounds.edits.state_dict(),
        "exchange": exchange,
        "trend": list(rounds.scheme.trend),
    }
    return copy.deepcopy(state) if lasting and not exports else state


def _restore_exchange(rounds: Rounds, state: dict[str, Any]) -> None:
    """Continue from the state of the same rank, whose model is loaded."""
    rounds.arrived()
    rounds.pending = None
    rounds.progress = Progress(**state["progress"])
    rounds.restarts.pending = converted(state["restarts"], Tensor, Tensor.cpu)
    rounds.scheme.load_state_dict(state["exchange"])
    rounds.scheme.trend = state.get("trend", NO_TREND)
    outer, saved = rounds.outer, Settings(*state["settings"])
    fits = "residual" in outer.vectors or "residual" not in state["vectors"]
    if fits and saved._replace(fragments=outer.settings.fragments) == outer.settings:
        outer.cut_into(saved.fragments)  # the next step follows `local_steps` again
        outer.load(state["vectors"], state["ahead"])
        rounds.pending = state["flight"] and PendingCollective.from_state(state["flight"])
    elif fits and not saved.streams:  # nothing is under way, so the parameters can stay
        outer.load(state["vectors"], state["ahead"] * len(outer.fragments))
    else:
        _continue_from(rounds, _with_all_applied(rounds.replica, state))
    rounds.edits.load_state_dict(state["edits"])


def _with_all_applied(replica: Replica, state: dict[str, Any]) -> OuterOptimizer:
    """Return a saved optimizer with its messages applied, and all that is unsent in its residual.

    The model must hold the parameters that were saved with it; they are changed.
    """
    outer = OuterOptimizer(replica.params, replica.extents, Settings(*state["settings"]), HOST)
    changes = torch.empty_like(outer.vectors["common"])
    residual = outer.vectors.setdefault("residual", torch.empty_like(changes))
    outer.load(state["vectors"], state["ahead"])
    if state["flight"]:
        PendingCollective.from_state(state["flight"]).apply(outer)
    residual.add_(outer.pseudo_gradient(changes))
    return outer


def _continue_from(rounds: Rounds, saved: OuterOptimizer) -> None:
    """Take over the vectors of a result of `_with_all_applied` that has other settings."""
    outer = rounds.outer
    saved.vectors.pop("snapshot", None)
    outer.load(saved.vectors, [0.0] * len(outer.fragments))
    if "residual" in outer.vectors:
        outer.settle(0.0 if rounds.progress.settled else outer.settings.ahead)
    else:  # the next exchange sends it whole
        saved.settle(1.0)


class Saved(NamedTuple):
    """What a reader needs of a checkpoint in any format, whose checksums are right."""

    roles: list[int]
    read: Callable[[int], Record]  # the record of a rank
    replicas: Collection[str] = ()  # the caller's objects that any rank can take from rank 0

    def read_distinct(self, rank: int) -> Record:
        """Return a record in which only rank 0 has the `replicas`."""
        record = self.read(rank)
        if rank and self.replicas:
            others = record["others"].items()
            record["others"] = {name: one for name, one in others if name not in self.replicas}
        return record


def check_roles(then: list[int], now: list[int]) -> None:
    """Raise DataError unless the record of one rank is all that it needs to continue."""
    if then != now:
        raise DataError(
            f"the state was saved by {len(then)} ranks and does not fit these {len(now)}; "
            "sync.load(folder) reads the unsent changes of all, also from a folder of "
            "torch.distributed.checkpoint"
        )


def _copied(state: Record) -> Record:
    """Return a deep copy on the host: a second model and optimizer might not fit on a device."""
    on_host: dict[int, Any] = {
        id(one): one.cpu()
        for one in tree_leaves(state)
        if isinstance(one, Tensor) and not one.is_cpu
    }
    return copy.deepcopy(state, on_host)


class Records:
    """Turns the objects of a rank into a record, and back."""

    def __init__(
        self,
        replica: Replica,
        group: ReplicaGroup,
        rounds: Rounds | None,
        arguments: Arguments,
        save_frozen: bool | None,
    ) -> None:
        self.model, self.optimizers = ModelState(replica, save_frozen), OptimizerState(replica)
        self.roles, self.device = group.roles, replica.params[0].device
        self._replica = replica
        self._group = group
        self._rounds = rounds
        self._arguments = arguments

    def collect(self, steps: int, *, lasting: bool, with_frozen: bool = False) -> Record:
        """Return the record of this rank; if `lasting`, one that further steps do not change."""
        exchange = self._rounds and _collect_exchange(self._rounds, lasting=lasting)
        own = self.model.collect(with_frozen=with_frozen) | {"optimizer": self.optimizers.collect()}
        own = _copied(own) if lasting else own
        return own | {"steps": steps, "roles": list(self._group.roles), "outer": exchange}

    def check(self, record: Record) -> Record:
        """Raise DataError unless a record is of this model; return it with all its settings."""
        if "outer" not in record:
            raise DataError(
                "the checkpoint was written by a Checkpointer without PeriodicSync; name another "
                "folder, or load it by Checkpointer(folder, model=model, optimizer=optimizer) "
                "before you create the PeriodicSync"
            )
        self.model.check(record)
        self.optimizers.check(record["optimizer"])
        if not (state := record["outer"]):
            return record
        then, now = len(state["vectors"]["common"]), sum(one.size for one in self._replica.extents)
        if then != now:
            raise DataError(
                f"the checkpoint has {then:,} trained entries, the model {now:,}; freeze the same "
                "parameters as when it was saved"
            )
        # Version 1 has no settings: they were the arguments, and its anticipation was 1 / peers.
        peers = round(1 / state["ahead"][0]) if state["ahead"][0] else self._group.count
        settings = state["settings"] or tuple(self._arguments.for_exchange(peers))
        return record | {"outer": state | {"settings": settings}}

    def restore(self, record: Record) -> None:
        """Continue from the checked record of the same rank; local."""
        state, group = record["outer"], self._group
        if record["roles"] is None and (state or self._rounds):  # version 1 tells its peers only
            check_roles([0] * state["settings"][0] if state else [FOLLOWER], [0] * group.count)
        self.model.restore(record)
        self.optimizers.restore(record["optimizer"])
        if self._rounds is not None:
            _restore_exchange(self._rounds, state)

    def sources(self, roles: list[int]) -> tuple[list[int], int]:
        """Return the saved ranks that this one reads after a change of ranks, and their total."""
        group = self._group
        if max(roles) != max(group.roles):
            raise DataError(
                f"the checkpoint has the model in {max(roles) + 1} shards, this run in "
                f"{max(group.roles) + 1}; change the number of nodes, not that of their ranks"
            )
        ranks = [rank for rank, role in enumerate(roles) if role == max(0, group.role)]
        return ranks[group.number % len(ranks) :: group.count], len(ranks)

    def merge(self, records: list[Record], total: int) -> None:
        """Continue from the checked records of `sources`, with all that was unsent; collective."""
        self.optimizers.restore(records[0]["optimizer"])
        # The records are mapped, so a rank may still wait for the file system here.
        with self._group.comm.patience(MAX_PAUSE), self._group.peers.patience(MAX_PAUSE):
            if self._group.role == FOLLOWER:
                self.model.restore(records[0])
            else:
                self._merge_with_peers(records, total)
            self._group.equalize(self._replica.trained() | self._replica.untrained())

    def _merge_with_peers(self, records: list[Record], total: int) -> None:
        group, rounds = self._group, self._rounds
        if rounds is not None:
            rounds.meter.link.wait()
        merged = self._merged(records, total)
        if rounds is not None:
            age = records[0]["outer"]["progress"].get("age", 0) if records[0]["outer"] else 0
            rounds.pending, rounds.progress, rounds.restarts.pending = None, Progress(age=age), {}
            rounds.scheme.trend = NO_TREND
            _continue_from(rounds, merged)
            rounds.edits.load_state_dict({})
            equalize(group.peers, self._replica.untrained(), self._replica.caches())

    def _merged(self, records: list[Record], total: int) -> OuterOptimizer:
        replica, group = self._replica, self._group
        if total == 1:
            self.model.restore(records[0])
            settings = self._arguments.for_exchange(1)
            return OuterOptimizer(replica.params, replica.extents, settings, torch.device("cpu"))
        unsent = torch.zeros_like(records[0]["outer"]["vectors"]["common"])
        for record in reversed(records):
            self.model.restore(record)
            merged = _with_all_applied(replica, record["outer"])
            if group.number < total:  # further groups only repeat a record
                unsent += merged.vectors["residual"]
        group.peers.allreduce(as_array(unsent))
        merged.vectors["residual"].zero_()
        # They differ if only some ranks had loaded new weights.
        equalize(group.peers, merged.shared_vectors())
        merged.move(unsent.div_(total))
        return merged
