"""The interface of all rules of mixing."""

from typing import Any, NamedTuple, TypeAlias

from paropt_hpc.comm import PushTopology, Topology
from paropt_hpc.exchange.padding import PaddedLayout
from paropt_hpc.exchange.state_placement import write
from paropt_hpc.kernels.arrays import Array, aligned_zeros, to_host
from paropt_hpc.kernels.memory import memory_of

Graph: TypeAlias = Topology | PushTopology
# A vector, or a plain list of `paropt_hpc.kernels.array_list`.
Params: TypeAlias = Array


class Rule(NamedTuple):
    """The constants of a step; `paropt_hpc.gossip.stable_weights` explains them."""

    gain: float
    share: float
    momentum: float
    retention: float = 1.0


class Mixer:
    """A rule of mixing with its state, for vectors of one length.

    Attributes
    ----------
    spread : PaddedLayout or None
        The gaps with which `mix` also accepts a vector on a GPU, and then need not copy it.
    """

    spread: PaddedLayout | None = None

    def mix(self, params: Params, step: int) -> None:
        """Move toward the neighbors, in place; collective."""
        raise NotImplementedError

    def follow(self, topology: Graph) -> None:
        """Use this topology from now on, if the mixer keeps nothing for the earlier one; local."""

    def check_mean(self, params: Array, mean: Array) -> None:
        """Raise on all ranks if `mean` must not replace the parameters; collective."""

    def restart(self, params: Array) -> None:
        """Start anew from parameters that are equal on all ranks."""
        self.load_state_dict({})

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank in NumPy's arrays, which may be the live ones; local."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, in which any key may be missing; local, but all ranks must load one."""


class WithMomentum(Mixer):
    """Keeps the last move of the mixing, if there is momentum. Its sum over the ranks stays 0."""

    on_gpu = False  # whether the state is on the GPU of the parameters

    def __init__(self, momentum: float, params: Array) -> None:
        zeros = memory_of(params).zeros if self.on_gpu else aligned_zeros
        self.momentum = momentum
        self.velocity = zeros(params.size, params.dtype) if momentum else None

    def restart(self, params: Array) -> None:
        """Start anew, with these parameters as the public copy if there is one.

        With a momentum of 1 the velocity stays: it is the correction for this rank's data.
        """
        kept = WithMomentum.state_dict(self) if self.momentum == 1 else {}
        self.load_state_dict(kept | {"public": params})

    def state_dict(self) -> dict[str, Any]:
        """Return the velocity."""
        return {} if self.velocity is None else {"mixing_velocity": to_host(self.velocity)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the velocity, or clear it."""
        if self.velocity is not None:
            write(state.get("mixing_velocity"), self.velocity)


class MixerWrapper(Mixer):
    """Passes all calls on to an inner mixer; a subclass adds work before or after its step."""

    def __init__(self, inner: Mixer) -> None:
        self.inner = inner

    def follow(self, topology: Graph) -> None:
        """See `Mixer`."""
        self.inner.follow(topology)

    def check_mean(self, params: Array, mean: Array) -> None:
        """See `Mixer`."""
        self.inner.check_mean(params, mean)

    def restart(self, params: Array) -> None:
        """See `Mixer`."""
        self.inner.restart(params)

    def state_dict(self) -> dict[str, Any]:
        """See `Mixer`."""
        return self.inner.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `Mixer`."""
        self.inner.load_state_dict(state)
