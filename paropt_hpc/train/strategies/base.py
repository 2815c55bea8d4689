"""The base classes of strategies and of their settings."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from paropt_hpc._util.pickle_hooks import renamed_attributes
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.comm.rank_errors import agree
from paropt_hpc.compress import CompressConfig, Compressor, why_whole
from paropt_hpc.compress.compressor import Training
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import ExchangeConfig
from paropt_hpc.exchange.exchange import Exchange, Span, unmeasured
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.rng import philox
from paropt_hpc.runs.checkpoint import flatten, merge, only, unflatten
from paropt_hpc.settings import Choice
from paropt_hpc.train.optimizers import NoOptimizer, Optimizer
from paropt_hpc.train.strategies.control_variates import GradientOffsets, needs_offsets
from paropt_hpc.train.train_section import TrainConfig


@renamed_attributes(_shaped="_paropt_shaped")
class Strategy(ABC):
    """Base class of strategies; with one rank each equals plain SGD.

    Parameters
    ----------
    comm : Communicator
        The ranks that train together.
    optimizer : Optimizer
        Turns gradients into updates.

    Attributes
    ----------
    span : Span
        Measures the time of a kind of work; set by the training loop.
    """

    #: parts of a saved state that are equal on all ranks, so that only rank 0 saves them
    shared: tuple[str, ...] = ()
    #: whether the last step has changed the parameters
    updated = True
    #: whether all ranks skip a step with NaN or infinity in a gradient
    skip_nonfinite = False
    #: compresses the messages of this rank
    compressor: Compressor | None = None
    #: why `start` has decided not to use the compressor, else empty; see `why_whole`
    sent_whole = ""
    #: whether it averages parameters, and so changes them even without an optimizer
    _paropt_mixes = False
    #: the exchange that needs the shapes of the parameters before `start`
    _paropt_shaped: Exchange | None = None
    #: False if every batch is drawn from the samples of all ranks
    _paropt_shards_may_differ = True
    _offsets: GradientOffsets | None = None

    def __init__(self, comm: AnyCommunicator, optimizer: Optimizer) -> None:
        self.comm = as_communicator(comm)
        self.optimizer = optimizer
        self.span: Span = unmeasured

    @property
    def synchronizes(self) -> bool:
        """Whether all ranks wait for one another in the next step; the same on all of them."""
        return True

    @property
    def _paropt_returns_gradient(self) -> bool:
        """Whether `step` leaves a gradient for the caller's own optimizer."""
        return isinstance(self.optimizer, NoOptimizer) and not self._paropt_mixes

    def start(self, params: Array) -> None:
        """Broadcast the parameters of rank 0 to all ranks, in place; collective.

        Raises
        ------
        ConfigError
            On every rank, when the number or the dtype of the parameters differs between ranks.
        """
        own, remedy = f"{params.size} {params.dtype}", "build the same model on every rank"
        agree(self.comm, [own], "have the same parameters", remedy)
        if self.compressor is not None:
            self.sent_whole = why_whole(params.size, self.comm.size)
        self.comm.broadcast(params)

    def _start_offsets(self, params: Array) -> None:
        """Prepare offsets for the gradients, if this rank's own optimizer may need them."""
        if self._paropt_shards_may_differ and self.comm.size > 1 and needs_offsets(self.optimizer):
            self._offsets = GradientOffsets(self.comm, params)

    def begin(
        self, params: Array, gradient: Array, samples: tuple[int, int] | None = None
    ) -> Callable[[int], None] | None:
        """Begin a step whose gradient is not computed yet; collective.

        A strategy that can overlap communication with the backward pass returns a function
        ``ready(first)``. Call it when the entries of `gradient` from `first` on are final, with
        decreasing `first`, since the backward pass runs from the last layer to the first; do not
        change these entries afterwards. Both `begin` and ``ready`` are optional: `step`, with
        the same arguments, sends the rest.

        Returns
        -------
        callable or None
        """
        return None

    @abstractmethod
    def step(self, params: Array, gradient: Array, samples: tuple[int, int] | None = None) -> None:
        """Turn this rank's gradient into an update of `params`, in place; collective.

        Parameters
        ----------
        params : ndarray, shape (n,)
            Changed in place.
        gradient : ndarray, shape (n,)
            Mean over this rank's samples; overwritten.
        samples : (int, int), optional
            Number of samples of this rank, and of all ranks together. By default all ranks
            have equal weights.
        """

    def end_epoch(self, params: Array) -> None:  # noqa: B027  (most have nothing to do)
        """Apply an incomplete group of accumulated gradients; collective."""

    def finish(self, params: Array) -> None:
        """Bring `params` to the result of the run, equal on all ranks, in place; collective."""
        self.end_epoch(params)

    def consensus(self, params: Array) -> Array:
        """Return the common parameters to evaluate, by default `params`; collective."""
        return params

    def metrics(self, params: Array) -> dict[str, Any]:
        """Return the metrics of this strategy at the end of an epoch; collective."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state that `load_state_dict` restores exactly; local.

        The vectors are not copied, to save memory: the next step changes them.
        """
        offsets = {"offsets": self._offsets.state_dict()} if self._offsets else {}
        return {"optimizer": self.optimizer.state_dict()} | offsets

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this rank, after `start`; local."""
        self.optimizer.load_state_dict(state["optimizer"])
        if self._offsets:
            self._offsets.load_state_dict(state.get("offsets", {}))

    def reshard(self, states: list[dict[str, Any]], rank: int, size: int) -> dict[str, Any]:
        """Return the state of rank `rank` of `size`, from those of another number of ranks; local.

        By default every rank takes the mean of all vectors: that of the parameters is their
        consensus, and that of the residuals keeps all changes that have not been sent.

        Parameters
        ----------
        states : list of dict
            In the order of the ranks; with the keys ``params`` and ``strategy``.
        """
        mean = combine(states, lambda vectors: np.mean(vectors, axis=0))
        return merge(mean, only(states[0], self.shared))


def optimizer_or_noop(optimizer: Optimizer | None) -> Optimizer:
    """Return the optimizer of a strategy that also works beside the loop's own."""
    if hasattr(optimizer, "param_groups") and not hasattr(optimizer, "update"):
        raise ConfigError(
            f"optimizer must be one of paropt_hpc.train or None, got PyTorch's "
            f"{type(optimizer).__name__}; pass None, and call its step() in your loop"
        )
    return NoOptimizer() if optimizer is None else optimizer


def combine(states: list[dict[str, Any]], by: Callable[[list[Array]], Array]) -> dict[str, Any]:
    """Combine the vectors of saved states; numbers are taken from the first."""
    leaves = [flatten(state) for state in states]
    names = [name for name in leaves[0] if all(name in other for other in leaves)]
    combined = {
        name: by([other[name] for other in leaves]).astype(leaves[0][name].dtype, copy=False)
        if isinstance(leaves[0][name], np.ndarray)
        else leaves[0][name]
        for name in names
    }
    return unflatten((name, np.asarray(value)) for name, value in combined.items())


@dataclass(frozen=True)
class Parts:
    """What a strategy is built from, beside its settings."""

    comm: Communicator
    train: TrainConfig
    compress: CompressConfig
    exchange: ExchangeConfig
    layers: Sequence[slice]  # of the parameters
    steps_per_epoch: int
    seed: int
    shapes: Sequence[tuple[int, ...]] = ()  # of all parameters, if the exchange needs them

    def optimizer(self, updates_per_epoch: int | None = None) -> Optimizer:
        """Return the optimizer; by default every step is an update."""
        return self.train.build(updates_per_epoch or self.steps_per_epoch, self.layers)

    def built_exchange(self, compressor: Compressor | None) -> Exchange:
        """Return the exchange, which knows the shapes of the parameters."""
        exchange = self.exchange.build(self.comm, compressor)
        exchange.shapes = self.shapes
        return exchange

    def compressor(self, momentum: float = 0.0, every: int | None = None) -> Compressor | None:
        """Return the compressor of this rank, which applies this momentum before compression.

        It is used once in `every` steps, by default for every accumulated gradient.
        """
        rank_seed = int(philox(self.seed, "rank", self.comm.rank).bit_generator.random_raw())
        steps = self.steps_per_epoch, every or self.train.accumulate
        return self.compress.build(Training(self.seed, rank_seed, *steps, momentum))


class StrategyConfig(Choice):
    """How ranks synchronize their parameters.

    Each strategy has a subclass.
    """

    discriminator = "name"
    name: str = "allreduce"  # with one rank, each equals plain SGD

    in_step: ClassVar[bool] = True  # ranks take every step together
    balances: ClassVar[bool] = False  # a slow rank gets less work
    compresses: ClassVar[bool] = False  # uses the table ``[compress]``
    exchanges: ClassVar[bool] = False  # uses the table ``[exchange]``
    clips: ClassVar[bool] = False  # each rank's own gradient, by ``train.clip_norm``
    template: ClassVar[str] = "train"  # of its batch script

    def workers(self, size: int) -> int:
        """Return how many of `size` ranks compute gradients."""
        return size

    def check(self, train: TrainConfig, compress: CompressConfig, exchange: ExchangeConfig) -> None:
        """Raise ValueError if other tables ask for what this strategy does not do."""
        if compress.method != "none" and not self.compresses:
            raise ValueError(
                f"strategy.name = {self.name!r} does not compress; set compress.method = 'none'"
            )
        if train.clip_norm and not self.clips:
            raise ValueError(
                f"train.clip_norm needs strategy.name = 'allreduce', 'parameter-server' or a kind "
                f"of gossip, got {self.name!r}"
            )
        given = {
            "train.accumulate": train.accumulate > 1,
            "train.skip_nonfinite": train.skip_nonfinite,
            "compress.momentum_correction": compress.get("momentum_correction"),
        }
        if self.exchanges:
            exchange.check(compress)
        else:
            unset = type(exchange)()
            given |= {f"exchange.{key}": value != getattr(unset, key) for key, value in exchange}
        if key := next(filter(given.get, given), None):
            raise ValueError(f"{key} needs strategy.name = 'allreduce', got {self.name!r}")

    @abstractmethod
    def build(self, parts: Parts) -> Strategy:
        """Return the strategy."""
