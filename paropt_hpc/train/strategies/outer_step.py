"""Synchronise the parameters of ranks that have trained alone for some steps."""

from typing import Any

import numpy as np

from paropt_hpc.errors import ConfigError, DivergenceError, on_every_rank
from paropt_hpc.exchange import Exchange
from paropt_hpc.kernels.arrays import Array, Scratch, add_scaled, namespace, on_gpu_of
from paropt_hpc.train.strategies.exchange_ownership import Owner, uses_exchange


class OuterStep(Owner):
    r"""Synchronise the parameters of ranks that have trained alone.

    The change of a rank is the last common parameters minus its own. With the mean change
    :math:`\Delta` and outer momentum :math:`\mu`, the common parameters :math:`\theta` move by
    Nesterov's rule [1]_: :math:`u \leftarrow \mu u + \Delta`,
    :math:`\theta \leftarrow \theta - \eta (\Delta + \mu u)`. Entries that the exchange does not
    send stay in its residual and are added to the next change [2]_. A single rank keeps its own
    parameters.

    Parameters
    ----------
    exchange : Exchange
        Averages the changes. ``Dense(comm)`` with outer momentum is DiLoCo,
        ``Sparse(comm, TopK(1 / 16))`` is SparseLoCo.
    outer_momentum, outer_lr : float
        :math:`\mu` in [0, 1) and :math:`\eta`; the defaults give the mean of the parameters.

    Attributes
    ----------
    common : Array
        The parameters of the last synchronisation; read only.
    anticipated : float
        The share of the residual that `anticipate` has applied in this round, else 0.

    References
    ----------
    .. [1] A. Douillard et al., "DiLoCo: Distributed low-communication training of language
       models", 2023, algorithm 1.
    .. [2] A. Sarfi et al., "Communication efficient LLM pre-training with SparseLoCo", 2025.
    """

    def __init__(
        self, exchange: Exchange, outer_momentum: float = 0.0, outer_lr: float = 1.0
    ) -> None:
        check_outer_rates(outer_momentum, outer_lr)
        check_exchange(exchange)
        self.exchange = exchange
        self.outer_momentum = outer_momentum
        self.outer_lr = outer_lr
        self._scratch = Scratch()

    @on_gpu_of("params")
    @uses_exchange
    def start(self, params: Array) -> None:
        """Make the buffers, for parameters that are equal on all ranks; collective."""
        self.common = params.copy()
        self.anticipated = 0.0
        self._momentum = namespace(params).zeros_like(params) if self.outer_momentum else None
        self.exchange.start(params.size, params.dtype, namespace(params))

    @on_gpu_of("params")
    @uses_exchange
    def synchronise(self, params: Array) -> None:
        """Overwrite the parameters of this rank with the common ones; collective.

        Raises
        ------
        DivergenceError
            On every rank, when there is a NaN or an infinity in the parameters of any.
        """
        if self.exchange.comm.size == 1:
            self.common[:] = params  # the change is 0, so nothing is rounded
        change = params  # in the same memory
        with np.errstate(over="ignore", invalid="ignore"):  # the exchange checks for them
            namespace(params).subtract(self.common, params, out=change)
            self._add_unsent(change)
        self.anticipated = 0.0
        average_changes(self.exchange, change)
        if self._momentum is not None:
            self._momentum *= self.outer_momentum
            self._momentum += change
            add_scaled(change, self._momentum, self.outer_momentum, self._scratch)
        add_scaled(self.common, change, -self.outer_lr, self._scratch)
        params[:] = self.common

    @on_gpu_of("params")
    def anticipate(self, params: Array) -> None:
        r"""Apply this rank's unsent changes to its own parameters for the next round; local.

        Its residual :math:`e` will move the common parameters by :math:`e / P` when it is sent.
        Call this after `synchronise`, with the same parameters, which then differ between ranks.
        """
        if self.exchange.comm.size > 1:
            self.anticipated = 1 / self.exchange.comm.size
            self._add_unsent(params)

    @on_gpu_of("params")
    def revert(self, params: Array) -> None:
        """Undo `anticipate`, if no step has been taken since; local."""
        params[:] = self.common
        self.anticipated = 0.0

    def _add_unsent(self, params: Array) -> None:
        if self.anticipated and self.exchange.residual is not None:
            add_scaled(params, self.exchange.residual, -self.anticipated, self._scratch)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, no copy; local."""
        momentum = {} if self._momentum is None else {"momentum": self._momentum}
        own = {"common": self.common, "anticipated": self.anticipated}
        return own | {"exchange": self.exchange.state_dict()} | momentum

    @uses_exchange
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a saved state of this rank, after `start`; local."""
        self.common[:] = state["common"]
        self.anticipated = float(state.get("anticipated", 0))
        self.exchange.load_state_dict(state.get("exchange", {}))
        if self._momentum is not None:
            self._momentum[:] = state["momentum"]


def check_outer_rates(outer_momentum: float, outer_lr: float) -> None:
    """Raise ConfigError for a value out of its range."""
    if not 0.0 <= outer_momentum < 1.0:
        raise ConfigError(f"outer_momentum must be in [0, 1), got {outer_momentum}")
    if not outer_lr > 0:
        raise ConfigError(f"outer_lr must be above 0, got {outer_lr}")


def check_exchange(exchange: Exchange) -> None:
    """Raise ConfigError for an exchange that cannot average changes of parameters."""
    if exchange.may_overflow:
        raise ConfigError(
            "float16 skips steps to find its loss scale, which ranks that train alone cannot "
            "do; exchange their changes in bfloat16"
        )


def average_changes(exchange: Exchange, change: Array) -> None:
    """Replace a change by the mean of all ranks, or raise `divergence`; collective."""
    for bucket in exchange.buckets:
        exchange.send(change, bucket)
    if not exchange.finish(change, check=True):
        raise divergence()


def divergence() -> Exception:
    """Return the error that every rank raises for a NaN or an infinity in the parameters."""
    return on_every_rank(
        DivergenceError("parameters are no longer finite; try a lower learning rate")
    )
