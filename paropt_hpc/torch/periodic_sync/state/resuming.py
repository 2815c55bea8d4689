"""``save`` and ``load``: records in a folder, with random numbers and the caller's own objects."""

import copy
from collections.abc import Mapping
from pathlib import Path

import torch
from torch.distributed.checkpoint.stateful import Stateful

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError, on_every_rank
from paropt_hpc.torch.periodic_sync.state import folder
from paropt_hpc.torch.periodic_sync.state.record import Record, Records


def save(
    comm: Communicator,
    records: Records,
    path: Path,
    steps: int,
    others: Mapping[str, Stateful],
    replaced: Record | None = None,
) -> None:
    """Write a checkpoint, with some entries of the record `replaced`; collective."""
    with comm.raise_on_all_ranks():
        _check_stateful(others)
        record = records.collect(steps, lasting=False) | (replaced or {})
        record["others"] = {name: other.state_dict() for name, other in others.items()}
        record["random"] = {"cpu": torch.get_rng_state()}
        if torch.cuda.is_initialized():
            record["random"]["cuda"] = torch.cuda.get_rng_state()
    folder.write(comm, path, record)


def load(
    comm: Communicator, records: Records, path: Path, others: Mapping[str, Stateful]
) -> int | None:
    """Restore a checkpoint and return its steps, None if there is none; collective.

    Nothing changes until every rank has read and checked its records.
    """
    with comm.raise_on_all_ranks():
        _check_stateful(others)
        saved = folder.find(path)
    if len(set(comm.gather_texts(saved.name if saved else ""))) > 1:
        raise on_every_rank(
            DataError(
                f"the ranks find different checkpoints in {path}, or some none; use a shared folder"
            )
        )
    if saved is None:
        return None
    same = saved.roles == records.roles
    with comm.raise_on_all_ranks():
        ranks, total = records.sources(saved.roles)
        found = [records.check(saved.read(rank)) for rank in ([comm.rank] if same else ranks)]
        own = found[0]
        if missing := others.keys() - own.get("others", {}).keys():
            raise DataError(f"{path} has no {min(missing)}; pass to load() what save() was given")
    if same:
        records.restore(own)
    else:
        records.merge(found, total)
    for name, other in others.items():
        other.load_state_dict(copy.deepcopy(own["others"][name]))
    if same and "random" in own:  # on more ranks, some would draw the same numbers
        torch.set_rng_state(own["random"]["cpu"].clone())
        if "cuda" in own["random"] and torch.cuda.is_available():
            torch.cuda.set_rng_state(own["random"]["cuda"].clone())
    return int(own["steps"])


def _check_stateful(others: Mapping[str, object]) -> None:
    for name, other in others.items():
        if not isinstance(other, Stateful):
            raise ConfigError(
                f"{name} must have state_dict and load_state_dict, as a scheduler has, got "
                f"{type(other).__name__}; the number of steps is saved anyway"
            )
