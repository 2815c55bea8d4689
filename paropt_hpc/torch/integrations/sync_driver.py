"""What the integrations of `PeriodicSync` do when a framework steps, evaluates, saves or ends."""

import collections
import inspect
import logging
import math
import os
import types
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs.file_errors import exists
from paropt_hpc.torch.backend import launcher
from paropt_hpc.torch.hooks.parameter_groups import wrapper_in
from paropt_hpc.torch.optimizers import parameters_of
from paropt_hpc.torch.periodic_sync import PeriodicSync, Report
from paropt_hpc.torch.periodic_sync.checks.watchdog import ErrorHints, Watchdog
from paropt_hpc.torch.periodic_sync.framework_sync import ManagedSync
from paropt_hpc.torch.periodic_sync.model_tensors import Models
from paropt_hpc.torch.periodic_sync.parameter_edits import UnpicklesAsNothing
from paropt_hpc.torch.periodic_sync.state.folder import discard

_log = logging.getLogger(__name__)

Call = Callable[..., Any]

# Without a known end any pause may be the last. The share of the run that may then lag:
_AT_EVALUATION, _AT_EXPORT = 0.5, 0.2
_MAX_REPEATS = 8  # steps of one optimizer after which the others count as unused


class UsedOptimizers:
    """An optimizer retires when another is prepared after it has been used.

    It returns with its next step. Unless the new one has taken its parameters over, it returns
    already when its model runs: an exchange must not change weights that a backward pass needs.
    """

    def __init__(self) -> None:
        self._used: set[Optimizer] = set()
        self._replaced: set[Optimizer] = set()
        self._idle: set[Optimizer] = set()

    def add(self, models: Iterable[nn.Module], optimizers: Iterable[Optimizer]) -> None:
        """Note what the framework has prepared."""
        for model in models:
            model.register_forward_pre_hook(_ForwardHook(self))
        if new := set(parameters_of(*(set(optimizers) - self._used))):
            self._replaced |= {one for one in self._used if new.intersection(parameters_of(one))}
            self._idle = self._used - self._replaced

    def note_step(self, optimizer: Optimizer) -> None:
        """Note that an optimizer is in use."""
        self._used.add(optimizer)
        self._replaced.discard(optimizer)
        self._idle.discard(optimizer)

    def note_forward(self, model: nn.Module) -> None:
        """Note that a model runs with gradients."""
        if self._idle:
            params = set(model.parameters())
            self._idle = {one for one in self._idle if params.isdisjoint(parameters_of(one))}

    def retired(self) -> set[Optimizer]:
        """Return the optimizers that a step does not wait for."""
        return self._replaced | self._idle


class _ForwardHook(UnpicklesAsNothing):
    def __init__(self, in_use: UsedOptimizers) -> None:
        self._in_use = weakref.ref(in_use)
        self._eagerly = torch.compiler.disable(self._note)  # a compiled model would trace it

    def __call__(self, model: nn.Module, _: object) -> None:
        self._eagerly(model)

    def _note(self, model: nn.Module) -> None:
        if torch.is_grad_enabled() and (in_use := self._in_use()) is not None:
            in_use.note_forward(model)


def around(owner: object, name: str) -> Callable[[Call], None]:
    """Replace a method of one object by a function that gets the method and its arguments."""

    def replace(function: Call) -> None:
        method = getattr(owner, name)

        def replacement(_: object, *args: Any, **kwargs: Any) -> Any:
            return function(method, *args, **kwargs)

        setattr(owner, name, types.MethodType(replacement, owner))  # schedulers need a method

    return replace


def check_processes(processes: int, remedy: str) -> None:
    """Raise ConfigError if a framework trains alone although several ranks were started."""
    started = dist.get_world_size() if dist.is_initialized() else os.environ.get("WORLD_SIZE") or 1
    if processes == 1 < int(started):
        raise ConfigError(f"{started} ranks were started, but each would train alone; {remedy}")
    ranks = {} if "WORLD_SIZE" in os.environ else launcher.ranks(os.environ)
    if processes == 1 and ranks.get("RANK") == "0" and ranks["WORLD_SIZE"] != "1":
        _log.warning(
            "paropt: each of %s tasks trains alone, since WORLD_SIZE is not set; to join them, set "
            "PAROPT_TORCH_ENV=1 in the job",
            ranks["WORLD_SIZE"],
        )


class Driver:
    """The `PeriodicSync` of a framework; on a single process its methods do nothing.

    Users need `synchronize`, `finish` and `report` at most. Methods are collective.
    """

    def __init__(
        self, framework: Any, options: dict[str, Any], remedies: ErrorHints, *, knows_end: bool
    ) -> None:
        known = inspect.signature(PeriodicSync).parameters.keys() - {"model", "optimizer", "group"}
        if unknown := options.keys() - known:
            raise ConfigError(f"unknown option {min(unknown)}; use {', '.join(sorted(known))}")
        if hasattr(framework, "gradient_compression"):
            raise ConfigError("compress_gradients was called on this object; use one of the two")
        if hasattr(framework, "periodic_sync"):
            raise ConfigError("use_periodic_sync was called twice on this object; call it once")
        framework.periodic_sync = self
        self.local_state: Callable[[], list[Any]] = list  # what differs by node, such as a scaler
        self._options, self._remedies = options, remedies
        self._announced = "total_steps" in options
        self._end = None if knows_end else options.get("total_steps")
        self._knows_end = knows_end or self._end is not None
        self._sync: ManagedSync | None = None
        self._models: list[nn.Module] = []
        self._optimizers: list[Optimizer] = []
        self._stepped: collections.Counter[Optimizer] = collections.Counter()
        self._in_use = UsedOptimizers()
        self._without_optimizer: Watchdog | None = None
        self._report = self._earlier = Report(0, 0, 0, 0.0, 0.0)

    def synchronize(self, *, export: bool = False) -> None:
        """Make the ranks equal, for an evaluation or to `export` the model."""
        self._count_last_step()
        if self._sync is None:
            return
        if self._sync.steps == self._end:
            self._sync.finish()
        else:
            self._sync.pause(None if self._knows_end else _AT_EXPORT if export else _AT_EVALUATION)

    def finish(self) -> None:
        """Make the ranks equal after the last step, with all that they have learnt."""
        self._count_last_step()
        if self._sync is not None:
            self._sync.finish()

    def report(self) -> Report:
        """See `PeriodicSync.report`; local. It goes on over a change of optimizers or a resume."""
        if self._sync is not None:
            now, earlier = self._sync.report(), self._earlier
            self._report = now._replace(
                steps=earlier.steps + now.steps, ddp_bytes=earlier.ddp_bytes + now.ddp_bytes
            )
        return self._report

    def metrics(self) -> dict[str, float]:
        """Return the `report` for the framework's log; local."""
        named = self.report()._asdict().items()
        return {f"sync_{name}": value for name, value in named if name != "steps"}

    def add(self, *objects: nn.Module | Optimizer) -> None:
        """Train these models and optimizers too; start as soon as there are both."""
        models = [one for one in objects if isinstance(one, nn.Module) and _is_trained(one)]
        optimizers = [_unwrapped(one) for one in objects if not isinstance(one, nn.Module)]
        if {*models, *optimizers} <= {*self._models, *self._optimizers}:
            return
        self.finish()
        self._earlier = self.report() if self._sync else Report(0, 0, 0, 0.0, 0.0)
        self._sync = self._without_optimizer = None
        self._models = list(dict.fromkeys(self._models + models))
        self._optimizers = list(dict.fromkeys(self._optimizers + optimizers))
        self._in_use.add(models, optimizers)
        if self._models and dist.is_initialized():
            self._start()

    def _start(self) -> None:
        models = Models(self._models)
        if self._optimizers:
            sync = self._sync = ManagedSync(
                models, self._optimizers, self._remedies, **self._options
            )
            sync.bytes_sent = self._earlier.bytes_sent
            sync.seconds_waited = self._earlier.seconds_waited
            self._options.pop("total_steps", None)  # one warning of a short run is enough
            if not sync.exchanges and dist.get_world_size() > 1:
                _warn("all ranks are on one node and train by DDP; PAROPT_LINK emulates nodes")
        elif (ddp := wrapper_in(models[0])) and ddp.process_group.size() < dist.get_world_size():
            params = [one for one in models.parameters() if one.requires_grad]
            self._without_optimizer = Watchdog(params, self._remedies, strict=True)

    def expect(self, total_steps: float, *, saves: bool) -> None:
        """Learn from the framework how long the run is, and whether it saves; local."""
        if self._sync is not None and saves:
            self._sync.expect_saves()
        if self._sync is not None and not self._announced and 0 < total_steps < math.inf:
            self._sync.expect(int(total_steps))

    def clear(self) -> None:
        """Forget models and optimizers, and free the state; local."""
        self.report()
        self._sync = self._without_optimizer = None
        self._models, self._optimizers, self._in_use = [], [], UsedOptimizers()
        self._stepped.clear()

    def step(self) -> None:
        """Count a step of the framework, also one that a scaler has skipped."""
        self._stepped.clear()
        if self._sync is not None:
            self._sync.step()
            if self._sync.steps == self._end:
                self._sync.finish()

    def step_of(self, optimizer: Optimizer) -> bool:
        """Count a step once all optimizers in use have taken one, and return whether they have.

        Until then the weights must stay: a backward pass may still need them.
        """
        optimizer = _unwrapped(optimizer)
        self._stepped[optimizer] += 1
        self._in_use.note_step(optimizer)
        awaited = set(self._optimizers) - self._in_use.retired()
        if awaited <= self._stepped.keys() or self._stepped[optimizer] == _MAX_REPEATS:
            self.step()
        return not self._stepped

    def has_missed_steps(self) -> bool:
        """Return whether the model has trained without the framework's knowledge; local."""
        return self._sync is not None and self._sync.has_missed_steps()

    def all_stop(self, wanted: bool) -> bool:
        """Return True on all ranks in the same step, soon after any has `wanted` it."""
        return wanted if self._sync is None else self._sync.all_stop(wanted)

    def end(self) -> None:
        """Finish, and average what callbacks have done to the final model on each rank."""
        self.finish()
        if self._sync is not None:
            self._sync.synchronize(flush=False)

    def _count_last_step(self) -> None:
        if self._without_optimizer is not None:
            self._without_optimizer.before_synchronizing(ever_exchanged=False)
        if self._stepped or self.has_missed_steps():
            self.step()

    def before_saving(self, *, export: bool = False) -> None:
        """Make the ranks equal; raise DivergenceError unless they are fit for a checkpoint."""
        self.synchronize(export=export)
        if self._sync is not None:
            self._sync.check_finite()

    def save(self, folder: Path) -> None:
        """Save what the checkpoint of the framework lacks: the state of each rank."""
        if self._sync is not None and self._sync.exchanges:
            self._sync.write(folder, self)
        else:
            discard(folder)

    def load(self, folder: Path) -> None:
        """Load the state of each rank, after the framework has loaded that of rank 0."""
        self._stepped.clear()
        if self._sync is None:
            if exists(folder):
                _warn(f"{folder} is not loaded: that needs several ranks and a prepared optimizer")
        elif (why := self._sync.read(folder, self)) and (self._sync.exchanges or exists(folder)):
            _warn(f"{folder} {why}: all ranks resume with the optimizer of rank 0, no residual")

    def state_dict(self) -> dict[str, Any]:
        """Return the totals and the `local_state`."""
        totals = self.report().bytes_sent, self._report.seconds_waited
        return {"totals": totals, "local": [one.state_dict() for one in self.local_state()]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the totals, and the `local_state` unless the precision has changed."""
        if self._sync is not None:
            self._sync.bytes_sent, self._sync.seconds_waited = state["totals"]
        for one, saved in zip(self.local_state(), state["local"], strict=False):
            one.load_state_dict(saved)


def _unwrapped(optimizer: Any) -> Optimizer:
    """Return the optimizer that the user has given to accelerate; it may wrap another itself."""
    while type(optimizer).__module__.startswith("accelerate."):
        optimizer = optimizer.optimizer
    return optimizer


def _is_trained(model: nn.Module) -> bool:
    return any(param.requires_grad for param in model.parameters())


def _warn(text: str) -> None:
    if not dist.is_initialized() or dist.get_rank() == 0:
        _log.warning("PeriodicSync: %s", text)
