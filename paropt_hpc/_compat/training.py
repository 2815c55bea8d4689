"""The training loop's methods, and the methods that subclasses defined, in 2dad7c3."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

from paropt_hpc._compat.lookup import inherited
from paropt_hpc._deprecation import warn
from paropt_hpc.averaging.trace import Trace
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.exchange import Span
from paropt_hpc.kernels.arrays import namespace
from paropt_hpc.train import Batch, Config, Model, Shard
from paropt_hpc.train.build import check_samples
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.layers import Reduce
from paropt_hpc.train.models import summing
from paropt_hpc.train.step import Spans, TrainingStep


class Timeline(Spans):
    """`Spans` and `Trace` in one, which times methods by wrapping them."""

    def __init__(self, comm: Communicator, path: Path | None = None) -> None:
        super().__init__()
        self._trace = None if path is None else Trace(path, comm, self)

    def watch(self, owner: object, method: str, kind: str) -> None:
        """Count the time of each call of a method as `kind`."""
        setattr(owner, method, self._timed(getattr(owner, method), kind))

    def apart(self, call: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function whose time does not count for its caller."""
        return self._timed(call, "excluded")

    def write(self) -> None:
        """Write the trace, if there is a path; collective."""
        if self._trace is not None:
            self._trace.write()

    def _timed(self, call: Callable[..., Any], kind: str) -> Callable[..., Any]:
        @wraps(call)
        def timed(*args: Any, **kwargs: Any) -> Any:
            with self.span(kind):
                return call(*args, **kwargs)

        return timed


def _timeline(trainer: Any) -> Timeline:
    view = Timeline(trainer.comm)
    vars(view).update(vars(trainer.step.spans), _trace=trainer._trace)
    return view


def step(
    self: TrainingStep,
    shard: Shard,
    number: int,
    epoch: int,
    signal: int = 0,
    batch: Batch | None = None,
    *,
    meet: bool = False,
) -> tuple[list[float], int]:
    """Take a step, as the method ``Trainer.step`` did."""
    if self.gradient.size == 0:
        self.gradient = namespace(self.params).zeros_like(self.params)
    return TrainingStep.take(self, shard, number, epoch, batch, request=signal, synchronize=meet)


def use_own_step(trainer: Any) -> None:
    """Make the loop call the method ``step`` that a subclass of `Trainer` defines."""
    warn(f"the method {type(trainer).__name__}.step", "a Strategy, or the argument on_epoch")

    def take(
        shard: Shard, number: int, epoch: int, batch: Batch, request: int, synchronize: bool
    ) -> Any:
        return type(trainer).step(trainer, shard, number, epoch, request, batch, meet=synchronize)

    trainer.step.take = take


trainer_step = property(lambda self: vars(self)["step"])
gradient = property(lambda self: self.step.gradient)
timeline = property(_timeline)


def build_model(build: Callable[..., Model], config: Config, data: Dataset) -> Model:
    """Return the model for a data set."""
    check_samples(config, data)
    return build(config, data.features, data.classes)


def connect(_: object, self: Model, reduce: Reduce) -> None:
    """Give the layers of a model a function that sums over ranks."""
    for layer in getattr(self, "stack", ()):
        layer.connect(reduce)


def connect_by_reduce(model: Any, comm: Communicator, span: Span) -> None:
    """Connect a model whose class defines ``connect(reduce)``."""
    warn(f"{type(model).__name__}.connect(reduce)", "connect(comm, span)")
    model.connect(summing(comm, span))


def apply(self: Any, xp: Any, params: Any, gradient: Any) -> None:
    """Be ``Optimizer._apply`` for a subclass that calls it by ``super()``."""
    inherited(self, "_apply", "apply")(params, gradient)


def buffer(self: Any, xp: Any, name: str, like: Any) -> Any:
    """Return a state vector of an optimizer."""
    return self.buffer(name, like)


def by_old_apply(self: Any, params: Any, gradient: Any) -> None:
    """Be `Optimizer.apply` for a subclass that defines ``_apply``."""
    self._apply(namespace(params), params, gradient)
