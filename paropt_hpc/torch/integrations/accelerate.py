"""`compress_gradients` and `PeriodicSync` in a loop that uses accelerate."""

from pathlib import Path
from typing import Any

from accelerate import Accelerator, DistributedDataParallelKwargs
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.torch.integrations import compression
from paropt_hpc.torch.integrations.compression import Compression
from paropt_hpc.torch.integrations.sync_driver import Call, Driver, around, check_processes
from paropt_hpc.torch.periodic_sync import node_group
from paropt_hpc.torch.periodic_sync.checks.watchdog import in_framework

__all__ = ["compress_gradients", "use_periodic_sync"]

FOLDER = "periodic-sync"  # inside a checkpoint
_REMEDIES = in_framework(
    "accelerator",
    "pass each optimizer to accelerator.prepare, and step the one that it returns",
    "call accelerator.wait_for_everyone() after the last step, before save_model",
    "prepare a new optimizer for them after such a change",
)


def compress_gradients(
    accelerator: Accelerator, bits: float | str = "auto", *, start_steps: int = WARM_UP_STEPS
) -> Compression:
    """Compress gradients between nodes; call it before or after ``prepare``.

    ``save_state`` and ``load_state`` keep the state of each rank that calls them.

    Parameters
    ----------
    accelerator : accelerate.Accelerator
        The accelerator of the training loop. It is changed in place.
    bits : {"auto", 0.25, 0.5, 1, 2, 3, 4, 8, 32}
        Bits per entry of a gradient, as in `paropt_hpc.torch.compress_gradients`.
    start_steps : int
        Below 2 bits, the first exchanges that send more.
    """
    models = Compression(accelerator, bits, start_steps)
    compress_prepared(accelerator, models, "on CPUs pass cpu=True to Accelerator")
    accelerator.register_save_state_pre_hook(
        lambda *args: models.save(Path(args[-1], compression.FOLDER))
    )
    accelerator.register_load_state_pre_hook(
        lambda _, path: models.load(Path(path, compression.FOLDER))
    )
    _add_to_log(accelerator, models.metrics)
    return models


def _add_to_log(accelerator: Accelerator, metrics: Call) -> None:
    @around(accelerator, "log")
    def _(log: Call, values: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        log({**values, **metrics()}, *args, **kwargs)


def compress_prepared(
    accelerator: Accelerator, models: Compression, remedy: str, *, only: bool = False
) -> None:
    """Compress the gradients of every model that an accelerator has prepared, or will."""
    check_processes(accelerator.num_processes, remedy)
    kind = accelerator.distributed_type.value
    if kind != "NO" and not kind.startswith("MULTI_"):
        raise ConfigError(
            f"this call needs DDP, the default, got {kind}; for FSDP2 with replicas, pass the "
            "prepared model to paropt_hpc.torch.compress_gradients"
        )
    for model in accelerator._models:
        models.add(model, only=only)

    @around(accelerator, "prepare_model")
    def _(prepare: Call, *args: Any, **kwargs: Any) -> Any:
        models.add(model := prepare(*args, **kwargs), only=only)
        return model


def use_periodic_sync(accelerator: Accelerator, **options: Any) -> Driver:
    """Use DDP inside each node, and `PeriodicSync` between the nodes; call it before ``prepare``.

    The ranks become equal when a prepared data loader starts, after each epoch, and in
    ``save_state``, ``wait_for_everyone`` and ``end_training``. All ranks must get there.

    Parameters
    ----------
    accelerator : accelerate.Accelerator
        The accelerator of the training loop. It is changed in place.
    **options
        Keyword arguments of `PeriodicSync`. With ``total_steps`` the end of the run is known, so
        evaluations and checkpoints before it send fewer bytes.
    """
    if accelerator._models or accelerator._optimizers or accelerator._dataloaders:
        raise ConfigError(
            "call use_periodic_sync before accelerator.prepare, whose DDP otherwise sends whole "
            "gradients between nodes"
        )
    keep_ddp_in_nodes(accelerator, "on CPUs pass cpu=True to Accelerator")
    driver = Driver(accelerator, options, _REMEDIES, knows_end=False)
    driver.local_state = lambda: (
        [accelerator.scaler, *accelerator._schedulers] if accelerator.scaler else []
    )
    _follow_training(accelerator, driver)
    _follow_checkpoints(accelerator, driver)
    _add_to_log(accelerator, driver.metrics)
    for name in "free_memory", "end_training":

        @around(accelerator, name)
        def _(end: Call, *objects: object) -> Any:
            driver.finish()
            driver.clear()
            return end(*objects)

    return driver


class _InNode(DistributedDataParallelKwargs):
    def to_kwargs(self) -> dict[str, Any]:
        return super().to_kwargs() | {"process_group": node_group()}


def keep_ddp_in_nodes(accelerator: Accelerator, remedy: str) -> None:
    """Give the DDP of an accelerator the ranks of one node; its other settings stay."""
    check_processes(accelerator.num_processes, remedy)
    kind = accelerator.distributed_type.value
    if kind != "NO" and not kind.startswith("MULTI_"):
        raise ConfigError(f"{kind} sends whole gradients between nodes; use DDP, the default")
    accelerator.ddp_handler = _InNode(**vars(accelerator.ddp_handler or _InNode()))


def _follow_training(accelerator: Accelerator, driver: Driver) -> None:
    @around(accelerator, "prepare_model")
    def _(prepare: Call, *args: Any, **kwargs: Any) -> Any:
        model = prepare(*args, **kwargs)
        driver.add(*(one for one in model.modules() if isinstance(one, DistributedDataParallel)))
        return model

    @around(accelerator, "prepare_optimizer")
    def _(prepare: Call, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        driver.add(prepared := prepare(optimizer, *args, **kwargs))
        if prepared is not optimizer:

            @around(prepared, "step")
            def _(step: Call, *args: Any, **kwargs: Any) -> None:
                step(*args, **kwargs)
                if accelerator.sync_gradients:
                    counted = driver.step_of(prepared)
                    if counted and accelerator.gradient_state.end_of_dataloader:
                        driver.synchronize()

        return prepared

    @around(accelerator, "prepare_data_loader")
    def _(prepare: Call, *args: Any, **kwargs: Any) -> Any:
        loader = prepare(*args, **kwargs)

        @around(loader, "begin")
        def _(begin: Call) -> None:
            driver.synchronize()
            begin()

        return loader


def _follow_checkpoints(accelerator: Accelerator, driver: Driver) -> None:
    loaded: list[Path] = []  # only the hook learns a name that accelerate has chosen
    accelerator.register_load_state_pre_hook(lambda _, path: loaded.append(Path(path, FOLDER)))

    @around(accelerator, "wait_for_everyone")
    def _(wait: Call) -> None:
        driver.synchronize(export=True)
        wait()

    @around(accelerator, "save_state")
    def _(save: Call, *args: Any, **kwargs: Any) -> Any:
        driver.before_saving(export=True)
        path = save(*args, **kwargs)
        driver.save(Path(path, FOLDER))
        return path

    @around(accelerator, "load_state")
    def _(load: Call, *args: Any, **kwargs: Any) -> None:
        load(*args, **kwargs)
        driver.load(loaded.pop())
