"""What a `Checkpointer` saves and loads if it has no `PeriodicSync`."""

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.checkpoint.stateful import Stateful
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from paropt_hpc.checkpointing.reshard_rules import Rules
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import rng_state
from paropt_hpc.torch.compression import GradientCompression
from paropt_hpc.torch.connection import Connection
from paropt_hpc.torch.optimizers import is_zero, parameters_of
from paropt_hpc.torch.periodic_sync.checks import finiteness, watchdog
from paropt_hpc.torch.periodic_sync.collective import Flag
from paropt_hpc.torch.periodic_sync.state import resuming
from paropt_hpc.torch.periodic_sync.state.folder import Folders
from paropt_hpc.torch.periodic_sync.state.record import Saved
from paropt_hpc.torch.periodic_sync.state.validation import NOT_SAVED
from paropt_hpc.torch.periodic_sync.sync import CheckpointHooks
from paropt_hpc.torch.reshard import Resharder, agreed_rules, fingerprint, of_averagers

_log = logging.getLogger(__name__)


class Replicated:
    """Stands in for `PeriodicSync` where ranks take each step together on whole models."""

    _load_report: resuming.LoadReport | None = None
    _restored = ""  # the fingerprint of another run's checkpoint of step 0

    def __init__(self, others: Mapping[str, Stateful], ranks: Connection) -> None:
        self.steps, self._ranks = 0, ranks
        models = [one for one in others.values() if isinstance(one, nn.Module)]
        if any(isinstance(one, DTensor) for model in models for one in model.parameters()):
            raise ConfigError(
                "a sharded model needs PeriodicSync to resume on other ranks; pass one, or save "
                "with torch.distributed.checkpoint"
            )
        together = models[0] if len(models) == 1 else nn.ModuleList(models)
        params = [one for one in together.parameters() if one.requires_grad]
        self._finiteness = finiteness.Finiteness(together, params)
        self._device = params[0].device if params else torch.device("cpu")
        self._watched = params
        self._folders = Folders()

    def hooks(self) -> CheckpointHooks:
        """Return what a `Checkpointer` needs beside the other members."""
        folder_at = partial(self._folders.at, self._ranks.comm)
        set_load_report = partial(setattr, self, "_load_report")
        return CheckpointHooks(self._ranks.when_idle, self._agree, folder_at, set_load_report)

    def replicas(self, others: Mapping[str, Stateful]) -> set[str]:
        """Return the objects that DDP keeps equal, but for buffers, and ZeRO's optimizers."""
        models = {
            name: one
            for name, one in others.items()
            if (isinstance(one, nn.Module) and self._spans_all_ranks(one))
        }
        common = {param for model in models.values() for param in model.parameters()}
        return models.keys() | {
            name
            for name, one in others.items()
            if isinstance(one, Optimizer) and (is_zero(one) or set(parameters_of(one)) <= common)
        }

    def step(self) -> None:
        """Count a step; local."""
        self.steps += 1
        if any(map(watchdog.trains_apart, self._watched)):
            _log.warning(
                "Checkpointer: a PeriodicSync trains this model, and its unsent changes are not "
                "saved, so a resumed run would differ; write Checkpointer(folder, sync) in place "
                "of model= and optimizer="
            )
        self._watched = []  # the first step tells

    def save(self, path: Path, /, **others: Stateful) -> None:
        """Write a checkpoint; collective."""
        comm = self._ranks.when_idle()
        with comm.raise_on_all_ranks():
            own = self._finiteness.bad_parameter() or self._finiteness.bad_untrained()
            for name, one in others.items():
                if isinstance(one, Optimizer):  # not its state_dict, which ZeRO has on one rank
                    states = getattr(getattr(one, "optim", one), "state", {})
                    own = own or finiteness.bad_entry(name, list(states.values()))
        finiteness.check_all(comm, own, NOT_SAVED)
        folder = self._folders.to_write(comm, path)
        reader = "checkpointer.load()"
        if folder.is_stale(self.steps, reader, lambda: fingerprint(others) != self._restored):
            return
        with comm.raise_on_all_ranks():
            record = {"steps": self.steps, "roles": [0] * comm.size}
            record |= resuming.extras(others, self._device)
            frozen = resuming.frozen_among(others)
        self._resharder(comm, others, folder.rules).fix_nodes()
        folder.write_record(record, frozen, self.replicas(others))

    def load(
        self, path: Path, /, *, missing_ok: bool, redistribute: Any = None, **others: Stateful
    ) -> int:
        """Restore the checkpoint if there is one, and return the steps; collective."""
        comm = self._ranks.when_idle()
        folder = self._folders.at(comm, path)
        folder.rules = agreed_rules(comm, redistribute)
        folder.read(partial(self._load, comm, path, others, folder.rules))
        if not self.steps and folder.is_of_other_run(0):
            with comm.raise_on_all_ranks():
                self._restored = fingerprint(others)
        return self.steps

    def _load(
        self,
        comm: Communicator,
        path: Path,
        others: Mapping[str, Stateful],
        rules: Rules,
        saved: Saved,
    ) -> None:
        ranks = len(saved.roles)
        with comm.raise_on_all_ranks():
            own = _record_for(comm, saved, others)
            resuming.check_saved(path, own, others)
        loaded = self._load_report or resuming.LoadReport()
        loaded.saved = saved
        objects = self._resharder(comm, others, rules)
        own["others"] |= objects.merged(ranks, saved.read_distinct, own["others"], loaded.report)
        own["others"] |= of_averagers(comm, ranks, saved.read, others)
        if ranks != comm.size:
            own["random"] = rng_state.for_other_ranks(
                comm, ranks, saved.read, self._device, loaded.report
            )
        with comm.raise_on_all_ranks():
            resuming.restore_extras(own, others, self._device)
        self._finiteness.accept()
        self.steps = int(own["steps"])
        if ranks == comm.size:
            objects.fix_nodes()

    def _resharder(
        self, comm: Communicator, others: Mapping[str, Stateful], rules: Rules
    ) -> Resharder:
        plain = {k: one for k, one in others.items() if not isinstance(one, GradientCompression)}
        return Resharder(comm, plain, rules, known=self.replicas(others))

    def _spans_all_ranks(self, model: nn.Module) -> bool:
        if not isinstance(model, DistributedDataParallel):
            return False
        has_own = any(
            name in model.parameters_to_ignore for name, _ in model.module.named_parameters()
        )
        return model.process_group.size() == self._ranks.comm.size and not has_own

    def _agree(self, request: Flag) -> Flag:
        return Flag(int(self._ranks.when_idle().gather_scalars(int(request)).max()))


def _record_for(comm: Communicator, saved: Saved, others: Mapping[str, Stateful]) -> dict[str, Any]:
    """Return the record of a saved rank, and from rank 0 what that lacks."""
    ranks = len(saved.roles)
    read = saved.read if ranks == comm.size else saved.read_distinct
    own = read(comm.rank % ranks)
    states = own.setdefault("others", {})
    for name, one in others.items():
        if isinstance(one, GradientCompression):
            states.setdefault(name, {})
    if others.keys() - states.keys():
        states |= saved.read(0).get("others", {}) | states
    if ranks != comm.size:
        resuming.join_shares(saved, states, others)
    return own
