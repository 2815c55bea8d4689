"""The strategies with the arguments of 2dad7c3, which had no exchanges."""

from collections.abc import Callable
from typing import Any

from paropt_hpc.comm import Communicator
from paropt_hpc.compress import Compressor
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import Dense, Exchange, LossScale, Sparse
from paropt_hpc.exchange.dense import BUCKET_BYTES
from paropt_hpc.gossip.options import Options
from paropt_hpc.gossip.plain import PlainMixer
from paropt_hpc.gossip.steps import StepCounter
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.train import AllReduce, LocalSGD, Optimizer, OuterStep


def all_reduce(
    init: Callable[..., None],
    self: AllReduce,
    comm: Communicator,
    optimizer: Optimizer | None = None,
    compressor: Compressor | None = None,
    algorithm: str = "auto",
    *,
    sparse_scheme: str = "auto",
    local_clip_norm: float | None = None,
    wire: str = "full",
    loss_scale: LossScale | None = None,
    overlap: bool | None = None,
    bucket_bytes: int = BUCKET_BYTES,
    **others: Any,
) -> None:
    """Initialise an `AllReduce` with the exchange that the old arguments describe."""
    if "exchange" in others or isinstance(compressor, Exchange):
        raise ConfigError(
            "got an exchange, and arguments that describe one; pass only the exchange"
        )
    exchange: Exchange
    if compressor is None:
        if local_clip_norm is not None:
            raise ConfigError("local_clip_norm needs a compressor; use clip_norm")
        dtype = None if wire == "full" else wire
        exchange = half_wire(comm, dtype, loss_scale, algorithm, bucket_bytes, overlap)
    elif wire == "full":
        exchange = Sparse(comm, compressor, sparse_scheme, clip_norm=local_clip_norm)
    else:
        raise ConfigError(
            f"wire={wire!r} is for dense gradients; give the compressor values={wire!r}"
        )
    init(self, comm, optimizer, exchange, **others)


def half_wire(
    comm: Communicator,
    kind: str | None,
    scaler: LossScale | None = None,
    algorithm: str = "auto",
    bucket_bytes: int = BUCKET_BYTES,
    overlap: bool | None = None,
) -> Dense:
    """Return the exchange that was ``HalfWire``."""
    return Dense(
        comm,
        kind,
        algorithm=algorithm,
        overlap=overlap,
        bucket_bytes=bucket_bytes,
        loss_scale=scaler,
    )


def dense_wire(comm: Communicator, *args: Any, **kwargs: Any) -> Dense:
    """Return the exchange that was ``DenseWire``."""
    return half_wire(comm, None, None, *args, **kwargs)


def message_wire(
    comm: Communicator, compressor: Compressor, scheme: str = "auto", clip_norm: float | None = None
) -> Sparse:
    """Return the exchange that was ``MessageWire``."""
    return Sparse(comm, compressor, scheme, clip_norm=clip_norm)


def aligned_wire(
    comm: Communicator,
    compressor: Compressor,
    algorithm: str = "auto",
    clip_norm: float | None = None,
) -> Sparse:
    """Return the exchange that was ``AlignedWire``; it chooses its algorithm itself."""
    return Sparse(comm, compressor, clip_norm=clip_norm)


class _HeavyBall(OuterStep):
    """The outer step with heavy-ball momentum; today's is Nesterov's."""

    def synchronise(self, params: Array) -> None:
        params[:] = self.common - params
        for bucket in self.exchange.buckets:
            self.exchange.send(params, bucket)
        self.exchange.finish(params)
        if self._momentum is not None:
            self._momentum *= self.outer_momentum
            self._momentum += params
            params[:] = self._momentum
        self.common -= self.outer_lr * params
        params[:] = self.common

    def anticipate(self, params: Array) -> None:
        """Start every round from the common parameters."""


def with_heavy_ball(strategy: LocalSGD) -> LocalSGD:
    """Give a strategy that has not started the outer momentum of 2dad7c3."""
    outer = strategy._outer
    if outer.outer_momentum or outer.outer_lr != 1:
        strategy._outer = _HeavyBall(outer.exchange, outer.outer_momentum, outer.outer_lr)
    return strategy


def local_sgd(
    init: Callable[..., None],
    self: LocalSGD,
    comm: Communicator,
    optimizer: Optimizer,
    period: int = 8,
    growth: float = 1.0,
    outer_momentum: float = 0.0,
    outer_lr: float = 1.0,
    algorithm: str = "auto",
) -> None:
    """Initialise a `LocalSGD`; only 2dad7c3 took such a call, so its defaults hold."""
    outer = {"outer_momentum": outer_momentum, "outer_lr": outer_lr}
    init(
        self,
        comm,
        optimizer,
        Dense(comm, algorithm=algorithm),
        period=period,
        growth=growth,
        **outer,
    )
    with_heavy_ball(self)


compressors = property(lambda self: [] if self.compressor is None else [self.compressor])
outer_momentum = property(lambda self: self._outer.outer_momentum)
outer_lr = property(lambda self: self._outer.outer_lr)
algorithm = property(lambda self: self._outer.exchange.algorithm)


def by_gossip(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a pickle of `ByGossip` up to 0.8.0, which kept a strategy. It has a single rank."""
    old, _ = state.pop("part"), state.pop("_new", None)
    options = Options(old.topology, old.bits, old.overlap, old.mixing_momentum, old.hierarchical)
    state |= {"_comm": old.comm, "_options": options, "_steps": StepCounter()}
    state |= {"_step": vars(old)["_step"], "_updates": old.optimizer.steps}
    return {"_mixer": PlainMixer(old.comm, old.topology), "saved_options": state["options"]} | state
