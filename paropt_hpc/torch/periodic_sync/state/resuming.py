"""``save`` and ``load``: records in a folder, with random numbers and the caller's own objects."""

import copy
from collections.abc import Mapping
from pathlib import Path

import torch
from torch.distributed.checkpoint.stateful import Stateful

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, DataError, on_every_rank
from paropt_hpc.torch._averagers import of_averagers, with_new_generators
from paropt_hpc.torch._checksums import verify_together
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
        check_stateful(others)
        record = records.collect(steps, lasting=False) | (replaced or {})
        record |= extras(others, records.device)
    folder.write(comm, path, record)


def load(
    comm: Communicator,
    records: Records,
    path: Path,
    others: Mapping[str, Stateful],
    saved: folder.Saved | None = None,
) -> int | None:
    """Restore a checkpoint and return its steps, None if there is none; collective.

    Nothing changes until every rank has read and checked its records. `saved` is the result of
    `find`, if the caller has it.
    """
    with comm.raise_on_all_ranks():
        check_stateful(others)
    saved = saved or find(comm, path)
    if saved is None:
        return None
    same = saved.roles == records.roles
    with comm.raise_on_all_ranks():
        ranks, total = records.sources(saved.roles)
        found = [records.check(saved.read(rank)) for rank in ([comm.rank] if same else ranks)]
        own = found[0]
        if missing := others.keys() - own.get("others", {}).keys():
            raise DataError(f"{path} has no {min(missing)}; pass to load() what save() was given")
        if not same and records.optimizers.are_sharded():
            for rank in range(len(saved.roles)):  # each has the state of some parameters
                states = saved.read(rank)["optimizer"]["state"]
                own["optimizer"]["state"] = states | own["optimizer"]["state"]
    states = own.get("others", {})
    states |= with_new_generators(comm, len(saved.roles), saved.read, others, states)
    states |= of_averagers(comm, len(saved.roles), saved.read, others)
    if same:
        records.restore(own)
    else:
        records.merge(found, total)
    restore_extras(own, others, records.device, same_ranks=same)
    return int(own["steps"])


def find(comm: Communicator, path: Path) -> folder.Saved | None:
    """Return the checkpoint that all ranks see, or raise DataError if it is damaged; collective."""
    with comm.raise_on_all_ranks():
        if path.is_file():
            raise DataError(f"{path} is a file; name a folder for the checkpoints")
        saved = folder.find(path)
    if len(set(comm.gather_texts(saved.name if saved else ""))) > 1:
        raise on_every_rank(
            DataError(
                f"the ranks find different checkpoints in {path}, or some none; use a shared folder"
            )
        )
    if saved:
        verify_together(comm, saved.files)
    return saved


def extras(others: Mapping[str, Stateful], device: torch.device) -> Record:
    """Return the entries of a record for the caller's objects and the random numbers."""
    random = {"cpu": torch.get_rng_state()}
    if torch.cuda.is_initialized():
        random["cuda"] = torch.cuda.get_rng_state(_gpu(device))
    return {"others": {name: one.state_dict() for name, one in others.items()}, "random": random}


def restore_extras(
    own: Record, others: Mapping[str, Stateful], device: torch.device, *, same_ranks: bool
) -> None:
    """Load what `extras` has returned."""
    for name, other in others.items():
        other.load_state_dict(copy.deepcopy(own["others"][name]))
    if same_ranks and "random" in own:  # on more ranks, some would draw the same numbers
        torch.set_rng_state(own["random"]["cpu"].clone())
        if "cuda" in own["random"] and torch.cuda.is_available():
            torch.cuda.set_rng_state(own["random"]["cuda"].clone(), _gpu(device))


def _gpu(device: torch.device) -> torch.device:
    """Return the GPU of the model, which need not be the current one."""
    return device if device.type == "cuda" else torch.device("cuda")


def check_stateful(others: Mapping[str, object]) -> None:
    """Raise ConfigError for an object that cannot be saved."""
    for name, other in others.items():
        if not isinstance(other, Stateful):
            raise ConfigError(
                f"{name} must have state_dict and load_state_dict, as a scheduler has, got "
                f"{type(other).__name__}; the number of steps is saved anyway"
            )
