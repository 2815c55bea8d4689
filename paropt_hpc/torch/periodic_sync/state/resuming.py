"""``save`` and ``load``: records in a folder, with random numbers and the caller's own objects."""

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.distributed.checkpoint.stateful import Stateful

from paropt_hpc.checkpointing.reshard_rules import Rules
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.torch import rng_state
from paropt_hpc.torch.optimizers import is_zero, state_of
from paropt_hpc.torch.periodic_sync.state.deduplication import Tensors, is_plain
from paropt_hpc.torch.periodic_sync.state.folder import RecordFolder
from paropt_hpc.torch.periodic_sync.state.record import Record, Records, Saved
from paropt_hpc.torch.reshard import Resharder, of_averagers
from paropt_hpc.torch.reshard_report import ReshardReport


@dataclass
class LoadReport:
    """What a load has found and done, for a `Checkpointer` to tell the user."""

    saved: Saved | None = None
    report: ReshardReport = field(default_factory=ReshardReport)


def save(
    comm: Communicator,
    records: Records,
    folder: RecordFolder,
    steps: int,
    others: Mapping[str, Stateful],
) -> None:
    """Write a checkpoint; collective."""
    if folder.is_stale(steps, "sync.load(folder)"):
        return
    with comm.raise_on_all_ranks():
        check_stateful(others)
        record = records.collect(steps, lasting=False, with_frozen=True)
        record |= extras(others, records.device)
        frozen = frozen_in(records) | frozen_among(others)
    resharder(comm, records, others, folder.rules).fix_nodes()
    folder.write_record(record, frozen)


def load(
    comm: Communicator,
    records: Records,
    path: object,
    others: Mapping[str, Stateful],
    saved: Saved,
    loaded: LoadReport | None = None,
    rules: Rules | None = None,
) -> int:
    """Restore a checkpoint and return its steps; collective.

    Nothing changes until every rank has read and checked its records. `loaded` is filled in.
    Without `rules`, the `others` are our own objects, which any saved rank can stand for.
    """
    same = saved.roles == records.roles
    with comm.raise_on_all_ranks():
        ranks, total = records.sources(saved.roles)
        found = [records.check(saved.read(rank)) for rank in ([comm.rank] if same else ranks)]
        own = found[0]
        check_saved(path, own, others)
        if not same and records.optimizers.are_sharded():
            for rank in range(len(saved.roles)):  # each has the state of some parameters
                states = saved.read(rank)["optimizer"]["state"]
                own["optimizer"]["state"] = states | own["optimizer"]["state"]
        states = own.get("others", {})
        if not same:
            join_shares(saved, states, others)
    report = loaded.report if loaded else ReshardReport()
    objects = resharder(comm, records, others, rules)
    states |= objects.merged(len(saved.roles), saved.read, states, report, may_blend=False)
    if loaded:
        loaded.saved = saved
        if not same and total > 1:
            report.averaged.add("the model of PeriodicSync")
            report.taken.add("the optimizers of PeriodicSync")
    states |= of_averagers(comm, len(saved.roles), saved.read, others)
    if same:
        records.restore(own)
    else:
        records.merge(found, total)
    if not same and "random" in own:  # a folder of torch.distributed.checkpoint has none
        own["random"] = rng_state.for_other_ranks(
            comm, len(saved.roles), saved.read, records.device, report
        )
    with comm.raise_on_all_ranks():
        restore_extras(own, others, records.device)
    if rules is not None and len(saved.roles) == comm.size:
        objects.fix_nodes()
    return int(own["steps"])


def resharder(
    comm: Communicator, records: Records, others: Mapping[str, Stateful], rules: Rules | None
) -> Resharder:
    """Return the table for the `others`. A sharded module comes from a rank with the same shard."""
    is_sharded = max(records.roles) > 0
    known = [
        k for k, x in others.items() if rules is None or (is_sharded and isinstance(x, nn.Module))
    ]
    return Resharder(comm, others, rules or {}, known)


def frozen_in(records: Records) -> Tensors:
    """Return the frozen tensors of a `PeriodicSync`, by their places in a record."""
    return {("model", name): one for name, one in records.model.frozen().items()}


def frozen_among(others: Mapping[str, Stateful]) -> Tensors:
    """Return the frozen parameters of the caller's models, by their places in a record."""
    found: Tensors = {}
    for name, model in others.items():
        params = model.parameters() if isinstance(model, nn.Module) else ()
        addresses = {one.data_ptr() for one in params if is_plain(one) and not one.requires_grad}
        if addresses:
            for key, one in model.state_dict().items():
                if is_plain(one) and one.data_ptr() in addresses:
                    found["others", name, key] = one
    return found


def join_shares(saved: Saved, states: dict[str, Any], others: Mapping[str, Stateful]) -> None:
    """Complete the `states` of ZeRO's optimizers, of which each saved rank had a share; local."""
    names = [name for name, one in others.items() if is_zero(one)]
    for rank in range(len(saved.roles)) if names else ():
        shares = saved.read(rank).get("others", {})
        for name in shares.keys() & names:
            states[name]["state"] = shares[name]["state"] | states[name]["state"]


def extras(others: Mapping[str, Stateful], device: torch.device) -> Record:
    """Return the entries of a record for the caller's objects and the random numbers."""
    random = rng_state.collect(device)
    return {"others": {name: state_of(one) for name, one in others.items()}, "random": random}


def restore_extras(own: Record, others: Mapping[str, Stateful], device: torch.device) -> None:
    """Load what `extras` has returned."""
    for name, other in others.items():
        other.load_state_dict(copy.deepcopy(own["others"][name]))
    rng_state.restore(own.get("random", {}), device)


def check_saved(path: object, record: Record, others: Mapping[str, object]) -> None:
    """Raise DataError for an object that a record lacks."""
    if missing := others.keys() - record.get("others", {}).keys():
        raise DataError(f"{path} has no {min(missing)}; name the objects that were saved")


def check_stateful(others: Mapping[str, object]) -> None:
    """Raise ConfigError for an object that cannot be saved."""
    for name, other in others.items():
        if not isinstance(other, Stateful):
            raise ConfigError(
                f"{name} must have state_dict and load_state_dict, as a scheduler has, got "
                f"{type(other).__name__}; the number of steps is saved anyway"
            )
