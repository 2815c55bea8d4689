"""`compress_gradients` and `PeriodicSync` in the ``Trainer`` of transformers."""

from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback

from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.torch.integrations import compression
from paropt_hpc.torch.integrations.accelerate import FOLDER, compress_prepared, keep_ddp_in_nodes
from paropt_hpc.torch.integrations.compression import Compression
from paropt_hpc.torch.integrations.sync_driver import Call, Driver, around
from paropt_hpc.torch.periodic_sync.checks.watchdog import in_framework

__all__ = ["compress_gradients", "use_periodic_sync"]

_ON_CPUS = "on CPUs pass use_cpu=True to TrainingArguments"
_REMEDIES = in_framework(
    "trainer",
    "give the optimizer to Trainer, and leave its steps to it",
    "let trainer.train() return on all ranks",
    "leave them trainable from the start, with a learning rate of 0 until they are needed",
)


def compress_gradients(
    trainer: Trainer, bits: float | str = "auto", *, start_steps: int = WARM_UP_STEPS
) -> Compression:
    """Compress gradients between nodes; call it before ``train``.

    Parameters
    ----------
    trainer : transformers.Trainer
        The trainer, also of a subclass. Its checkpoints get the state of each rank.
    bits : {"auto", 0.25, 0.5, 1, 2, 3, 4, 8, 32}
        Bits per entry of a gradient, as in `paropt_hpc.torch.compress_gradients`.
    start_steps : int
        Below 2 bits, the first exchanges that send more.
    """
    models = Compression(trainer, bits, start_steps)
    compress_prepared(trainer.accelerator, models, _ON_CPUS, only=True)

    @around(trainer, "create_accelerator_and_postprocess")
    def _(create: Call) -> None:  # each trial of `hyperparameter_search` gets a new one
        create()
        compress_prepared(trainer.accelerator, models, _ON_CPUS, only=True)

    @around(trainer, "_save_optimizer_and_scheduler")
    def _(save: Call, output_dir: str) -> None:
        save(output_dir)
        models.save(Path(output_dir, compression.FOLDER))

    @around(trainer, "_load_optimizer_and_scheduler")
    def _(load: Call, checkpoint: str | None) -> None:
        load(checkpoint)
        if checkpoint is not None:
            models.load(Path(checkpoint, compression.FOLDER))

    _add_to_log(trainer, models.metrics)
    return models


def _add_to_log(trainer: Trainer, metrics: Call) -> None:
    @around(trainer, "log")
    def _(log: Call, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        if logs.keys() & {"loss", "train_loss"}:
            logs.update(metrics())
        log(logs, *args, **kwargs)


def use_periodic_sync(trainer: Trainer, **options: Any) -> Driver:
    """Use DDP inside each node, and `PeriodicSync` between the nodes; call it before ``train``.

    Parameters
    ----------
    trainer : transformers.Trainer
        The trainer, also of a subclass. Its ``average_tokens_across_devices`` is switched off,
        because that would wait for the other nodes in every step.
    **options
        Keyword arguments of `PeriodicSync`.

    Notes
    -----
    The folder ``periodic-sync`` is used only if it was saved with the loaded weights, so you can
    roll back by copying an earlier checkpoint over the last. Otherwise the run resumes with a
    warning, from the optimizer of rank 0 and without residuals. A bitwise identical resume needs
    the same ranks, batches and synchronization points. On several ranks a checkpoint is written
    only if all states are finite; ``save_model`` does not check that.
    """
    keep_ddp_in_nodes(trainer.accelerator, _ON_CPUS)
    trainer.args.average_tokens_across_devices = False
    driver = Driver(trainer, options, _REMEDIES, knows_end=True)
    driver.local_state = lambda: (
        [trainer.accelerator.scaler, trainer.lr_scheduler] if trainer.accelerator.scaler else []
    )
    callback = _Callback(trainer, driver)
    trainer.callback_handler.callbacks.insert(0, callback)  # the others see the final model
    _follow_checkpoints(trainer, driver, callback)

    @around(trainer, "create_accelerator_and_postprocess")
    def _(create: Call) -> None:  # each trial of `hyperparameter_search` gets a new one
        create()
        keep_ddp_in_nodes(trainer.accelerator, _ON_CPUS)

    # Callbacks learn of these too late.
    for name in ("evaluate", "predict"):

        @around(trainer, name)
        def _(call: Call, *args: Any, **kwargs: Any) -> Any:
            driver.synchronize()
            return call(*args, **kwargs)

    _add_to_log(trainer, driver.metrics)
    return driver


def _follow_checkpoints(trainer: Trainer, driver: Driver, callback: "_Callback") -> None:
    """Wrap the methods, since callbacks learn of them too late, or without the folder."""

    @around(trainer, "_save_checkpoint")
    def _(save: Call, *args: Any, **kwargs: Any) -> None:
        driver.before_saving()
        save(*args, **kwargs)

    @around(trainer, "_save_optimizer_and_scheduler")
    def _(save: Call, output_dir: str) -> None:
        save(output_dir)
        driver.save(Path(output_dir, FOLDER))

    @around(trainer, "_load_optimizer_and_scheduler")
    def _(load: Call, checkpoint: str | None) -> None:
        load(checkpoint)
        callback.checkpoint = checkpoint

    @around(trainer, "_load_best_model")
    def _(load: Call) -> None:
        callback.on_train_end()
        trainer.accelerator.wait_for_everyone()  # rank 0 may still be writing it
        load()


class _Callback(TrainerCallback):
    def __init__(self, trainer: Trainer, driver: Driver) -> None:
        self._trainer, self._driver = trainer, driver
        self.checkpoint: str | None = None

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self._driver.clear()
        self._driver.add(self._trainer.model_wrapped, self._trainer.optimizer)
        arguments = self._trainer.args
        saves = arguments.save_strategy != "no" and not arguments.save_only_model
        self._driver.expect(self._trainer.state.max_steps, saves=saves)
        checkpoint, self.checkpoint = self.checkpoint, None
        if checkpoint is not None:
            self._driver.load(Path(checkpoint, FOLDER))

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self._driver.step()
        if self._trainer.state.global_step >= self._trainer.state.max_steps:
            self._driver.finish()

    def on_train_end(self, *_: Any, **__: Any) -> None:
        self._driver.finish()
        self._driver.clear()
