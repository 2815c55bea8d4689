"""`compress_gradients` and `PeriodicSync` in Lightning's ``Trainer`` and ``Fabric``."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lightning import Callback, Fabric, LightningModule, Trainer
from torch.optim import Optimizer

from paropt_hpc._util import nfs
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.torch.integrations.compression import FOLDER, Compression
from paropt_hpc.torch.integrations.sync_driver import Call, Driver, around, check_processes
from paropt_hpc.torch.periodic_sync import node_group
from paropt_hpc.torch.periodic_sync.checks.watchdog import in_framework
from paropt_hpc.torch.periodic_sync.state.folder import discard

__all__ = ["compress_gradients", "use_periodic_sync"]

_IN_TRAINER = in_framework(
    "trainer",
    "step the optimizers of self.optimizers(), a few times at most in each training_step",
    "let trainer.fit return on all ranks",
    "leave them trainable from the start, with a learning rate of 0 until they are needed",
)
_IN_FABRIC = in_framework(
    "fabric",
    "pass each optimizer to fabric.setup, and step the one that it returns",
    "call fabric.barrier() after the last step",
    "pass a new optimizer for them to fabric.setup_optimizers after such a change",
)


def compress_gradients(
    trainer: Trainer | Fabric, bits: float | str = "auto", *, start_steps: int = WARM_UP_STEPS
) -> Compression:
    """Compress gradients between nodes; call it before ``fit`` or ``setup``.

    The state of each rank is saved beside a checkpoint, in ``NAME.ckpt.compress-gradients``.

    Parameters
    ----------
    trainer : lightning.Trainer or lightning.Fabric
        With the strategy ``"ddp"``. It is changed in place.
    bits : {"auto", 0.25, 0.5, 1, 2, 3, 4, 8, 32}
        Bits per entry of a gradient, as in `paropt_hpc.torch.compress_gradients`.
    start_steps : int
        Below 2 bits, the first exchanges that send more.
    """
    _check(trainer, "compress_gradients")
    models = Compression(trainer, bits, start_steps)
    if isinstance(trainer, Trainer):
        _compress_in_trainer(trainer, models)
    else:
        _compress_in_fabric(trainer, models)
    return models


def _compress_in_trainer(trainer: Trainer, models: Compression) -> None:
    strategy = trainer.strategy

    @around(strategy, "setup")
    def _(setup: Call, trainer: Trainer) -> None:
        setup(trainer)
        if trainer.state.fn == "fit":
            models.add(strategy.model, only=True)

    @around(trainer, "save_checkpoint")
    def _(
        save: Call, filepath: str, weights_only: bool | None = None, *args: Any, **kwargs: Any
    ) -> None:
        if not weights_only:  # first: the barrier of `save` then covers it
            models.save(_beside(filepath, FOLDER))
        save(filepath, weights_only, *args, **kwargs)

    @around(strategy, "load_optimizer_state_dict")
    def _(load: Call, checkpoint: dict[str, Any]) -> None:
        load(checkpoint)
        models.load(_beside(_resolved(trainer.ckpt_path), FOLDER))

    @around(strategy, "remove_checkpoint")
    def _(remove: Call, filepath: str) -> None:
        remove(filepath)
        models.discard(_beside(filepath, FOLDER))

    trainer.callbacks.append(_Metrics(models))


class _Metrics(Callback):
    def __init__(self, models: Compression) -> None:
        self._models = models

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *_: Any) -> None:
        if not trainer.barebones:
            module.log_dict({name: float(one) for name, one in self._models.metrics().items()})


def _compress_in_fabric(fabric: Fabric, models: Compression) -> None:
    @around(fabric.strategy, "setup_module")
    def _(setup: Call, module: Any) -> Any:
        models.add(module := setup(module))
        return module

    @around(fabric.strategy, "save_checkpoint")
    def _(save: Call, path: str, *args: Any, **kwargs: Any) -> None:
        save(path, *args, **kwargs)
        models.save(_beside(path, FOLDER))

    @around(fabric.strategy, "load_checkpoint")
    def _(load: Call, path: str, *args: Any, **kwargs: Any) -> Any:
        remainder = load(path, *args, **kwargs)
        models.load(_beside(_resolved(path), FOLDER))
        return remainder

    @around(fabric, "log_dict")
    def _(log: Call, metrics: dict[str, Any], step: int | None = None) -> None:
        log({**metrics, **models.metrics()}, step)


def use_periodic_sync(trainer: Trainer | Fabric, **options: Any) -> Driver:
    """Use DDP inside each node, and `PeriodicSync` between the nodes.

    Call it before ``fit`` or ``setup``. In Fabric the ranks become equal when one of its data
    loaders starts or ends, and in ``save`` and ``barrier``. All ranks must get there.

    Parameters
    ----------
    trainer : lightning.Trainer or lightning.Fabric
        With the strategy ``"ddp"``. It is changed in place.
    **options
        Keyword arguments of `PeriodicSync`. With ``total_steps`` the end of a run in Fabric is
        known, so evaluations and checkpoints before it send fewer bytes.

    Notes
    -----
    Lightning's check for SIGTERM travels with the messages, so all ranks stop about two steps after
    the signal, or after a running validation. As with DDP, a resumed run can differ: Lightning
    saves no RNG state, and repeats batches within an epoch unless the data loader has a state.
    """
    _check(trainer, "use_periodic_sync")
    fits = isinstance(trainer, Trainer)
    driver = Driver(trainer, options, _IN_TRAINER if fits else _IN_FABRIC, knows_end=fits)
    if isinstance(trainer, Trainer):
        precision = trainer.precision_plugin
        _follow_trainer(trainer, driver)
    else:
        precision = trainer.strategy.precision
        _follow_fabric(trainer, driver)
        _follow_fabric_checkpoints(trainer.strategy, driver)
    driver.local_state = lambda: [precision.scaler] if getattr(precision, "scaler", None) else []
    return driver


def _check(trainer: object, call: str) -> None:
    if not isinstance(trainer, Trainer | Fabric):
        raise ConfigError(
            f"expected lightning.Trainer or lightning.Fabric, got {type(trainer)}; import "
            "lightning.pytorch in place of pytorch_lightning"
        )
    strategy = trainer.strategy
    kinds = {kind.__name__ for kind in type(strategy).__mro__}
    if "SingleDeviceStrategy" in kinds:
        check_processes(1, 'pass strategy="ddp", devices= and num_nodes=')
    elif "DDPStrategy" not in kinds or "DeepSpeedStrategy" in kinds:
        raise ConfigError(
            f'{type(strategy).__name__} sends whole gradients between nodes; pass strategy="ddp"'
        )
    elif strategy._start_method not in ("popen", "fork"):
        raise ConfigError(f'ddp_spawn cannot take {call} along; pass strategy="ddp"')
    if getattr(trainer, "_models_setup", 0):
        raise ConfigError(
            f"call {call} before fabric.setup, whose DDP otherwise sends whole gradients between "
            "nodes"
        )


def _keep_ddp_in_nodes(strategy: Any) -> None:
    if hasattr(strategy, "_ddp_kwargs"):
        strategy._ddp_kwargs["process_group"] = node_group()


def _beside(checkpoint: str | Path, suffix: str = "periodic-sync") -> Path:
    """Return the folder for the ranks' states; for a URL it is in the working directory."""
    return Path(f"{str(checkpoint).removeprefix('file://').replace('://', '/')}.{suffix}")


def _resolved(checkpoint: str | Path) -> str | Path:
    nfs.refresh(Path(checkpoint))
    return os.path.realpath(checkpoint) if Path(checkpoint).is_symlink() else checkpoint


def _follow_trainer(trainer: Trainer, driver: Driver) -> None:
    strategy = trainer.strategy
    trainer.callbacks.insert(0, _Callback(driver, _Termination(trainer)))  # others see equal ranks

    @around(strategy, "setup")
    def _(setup: Call, trainer: Trainer) -> None:
        if fits := trainer.state.fn == "fit":
            driver.clear()
            _keep_ddp_in_nodes(strategy)
        setup(trainer)
        if fits:
            driver.add(strategy.model, *trainer.optimizers)

    @around(trainer, "save_checkpoint")
    def _(
        save: Call, filepath: str, weights_only: bool | None = None, *args: Any, **kwargs: Any
    ) -> None:
        driver.before_saving()
        save(filepath, weights_only, *args, **kwargs)
        (discard if weights_only else driver.save)(_beside(filepath))

    @around(trainer.fit_loop, "on_run_end")
    def _(end: Call) -> None:
        end()
        driver.end()  # a callback may have put each rank's moving average into its model

    @around(strategy, "load_optimizer_state_dict")
    def _(load: Call, checkpoint: dict[str, Any]) -> None:
        load(checkpoint)
        driver.load(_beside(_resolved(trainer.ckpt_path)))

    @around(strategy, "remove_checkpoint")
    def _(remove: Call, filepath: str) -> None:
        remove(filepath)
        discard(_beside(filepath))


class _Termination:
    """Lets the news of a SIGTERM travel with the messages.

    Lightning broadcasts it in the handler, and for that waits for all nodes before each batch.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer, self.is_wanted = trainer, False
        trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = lambda: None
        trainer._signal_connector._sigterm_notifier_fn = self._on_signal

    def stop(self) -> None:
        """Make Lightning end this rank after the present batch."""
        self._trainer._signal_connector.received_sigterm = True

    def _on_signal(self, number: int, _: object) -> None:
        launcher = self._trainer.strategy.launcher
        if launcher is not None and not self.is_wanted:
            launcher.kill(number)  # passes it on to the ranks that this one has started
        self.is_wanted = True
        if self._trainer.state.fn != "fit":  # no message will come
            self.stop()


class _Callback(Callback):
    def __init__(self, driver: Driver, termination: _Termination) -> None:
        self._driver, self._termination, self._before = driver, termination, 0

    def setup(self, *_: Any, **__: Any) -> None:
        self._termination.is_wanted = False

    def on_train_start(self, trainer: Trainer, *_: Any) -> None:
        savers = trainer.checkpoint_callbacks
        saves = any(not getattr(one, "save_weights_only", False) for one in savers)
        self._driver.expect(trainer.estimated_stepping_batches, saves=saves)

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        self._before = trainer.global_step

    def on_train_batch_end(
        self, trainer: Trainer, module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        # Not while gradients accumulate; Lightning does not count the steps of a plain optimizer.
        if trainer.global_step > self._before or self._driver.has_missed_steps():
            self._driver.step()
        if self._driver.all_stop(self._termination.is_wanted):
            self._termination.stop()
        epoch_ends = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if (epoch_ends and last_epoch) or 0 < trainer.max_steps <= trainer.global_step:
            self._driver.finish()
        if not trainer.barebones:
            module.log_dict({name: float(one) for name, one in self._driver.metrics().items()})

    def on_validation_start(self, *_: Any) -> None:
        self._driver.synchronize()

    def on_train_end(self, *_: Any) -> None:
        self._driver.finish()


def _follow_fabric(fabric: Fabric, driver: Driver) -> None:
    @around(fabric.strategy, "setup_module")
    def _(setup: Call, module: Any) -> Any:
        _keep_ddp_in_nodes(fabric.strategy)
        driver.add(module := setup(module))
        return module

    @around(fabric.strategy, "setup_optimizer")
    def _(setup: Call, optimizer: Optimizer) -> Optimizer:
        driver.add(optimizer := setup(optimizer))
        return optimizer

    @around(fabric.strategy, "optimizer_step")
    def _(step: Call, optimizer: Optimizer, **kwargs: Any) -> Any:
        result = step(optimizer, **kwargs)
        driver.step_of(optimizer)
        return result

    @around(fabric, "_setup_dataloader")
    def _(setup: Call, *args: Any, **kwargs: Any) -> Any:
        kind = type(loader := setup(*args, **kwargs))

        def batches(loader: Any) -> Iterator[Any]:
            driver.synchronize()
            yield from kind.__iter__(loader)
            driver.synchronize()

        loader.__class__ = type(kind.__name__, (kind,), {"__iter__": batches})
        return loader

    @around(fabric, "barrier")
    def _(barrier: Call, name: str | None = None) -> None:
        driver.synchronize(export=True)
        barrier(name)

    @around(fabric, "log_dict")
    def _(log: Call, metrics: dict[str, Any], step: int | None = None) -> None:
        log({**metrics, **driver.metrics()}, step)


def _follow_fabric_checkpoints(strategy: Any, driver: Driver) -> None:
    def resumes(state: object) -> bool:
        return isinstance(state, dict) and any(isinstance(one, Optimizer) for one in state.values())

    @around(strategy, "save_checkpoint")
    def _(save: Call, path: str, state: Any, *args: Any, **kwargs: Any) -> None:
        driver.before_saving(export=True)
        save(path, state, *args, **kwargs)
        strategy.barrier()  # if rank 0 fails, the checkpoint before keeps its states
        (driver.save if resumes(state) else discard)(_beside(path))

    @around(strategy, "load_checkpoint")
    def _(load: Call, path: str, state: Any = None, *args: Any, **kwargs: Any) -> Any:
        remainder = load(path, state, *args, **kwargs)
        if resumes(state):
            driver.load(_beside(_resolved(path)))
        return remainder
