"""The arguments of `PeriodicSync`, checked and completed for a model and a number of ranks."""

import math
from collections.abc import Callable
from typing import NamedTuple

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.from_mpi4py import AnyCommunicator, as_communicator
from paropt_hpc.compress import MIN_ENTRIES, TopK
from paropt_hpc.compress.value_encoder import QUANTISED
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange import Exchange, Sparse
from paropt_hpc.kernels import quantize
from paropt_hpc.kernels.block_sync import BLOCK, Code
from paropt_hpc.kernels.quantize import ValueType
from paropt_hpc.train.strategies.outer_step import check_outer_rates

DENSITY, VALUES = 1 / 16, "two_bit"

# Up to here a message to every other rank takes about as many bytes as re-selection.
_MAX_DIRECT = 6
# The mean of more ranks is less noisy, so it bears a longer step; the rates were chosen with a
# small GPT. At 2 a parameter that reaches its optimum within a round would oscillate for ever.
_OUTER_LR = {1: 1.0, 2: 1.0, 3: 1.0, 4: 1.4}
_MAX_OUTER_LR = 1.5


def largest_changes(comm: AnyCommunicator) -> Exchange:
    """Return an exchange that sends the largest 1/16 of the changes in 2 bits, the others later."""
    comm = as_communicator(comm)
    return Sparse(comm, TopK(DENSITY, values=VALUES), hierarchical=False)


class Settings(NamedTuple):
    """What all ranks agree on; plain numbers, so that a checkpoint can hold them."""

    peers: int  # ranks that exchange changes
    outer_lr: float
    outer_momentum: float
    streams: bool = False  # if not, an `Exchange` averages the whole model at once
    fragments: int = 1
    kept: int = BLOCK
    value_type: int = int(ValueType.FLOAT32)
    owners: int = 1  # ranks that each sum and re-select a range of a fragment; 1 if all send to all

    @property
    def ahead(self) -> float:
        """The share of its residual that a rank applies to its own parameters in advance."""
        return min(1.0, (self.outer_lr if self.streams else 1) / self.peers)

    def codes(self, flush: bool = False) -> tuple[Code, Code]:
        """Return the code of the messages that a rank sends, and of those that it applies."""
        if flush:
            whole = Code(BLOCK, ValueType(min(self.value_type, ValueType.INT8)))
            return whole, whole
        # Re-selection sends two messages in place of P - 1, so they can be denser.
        factors = (2, 4) if self.owners > 1 else (1, 1)
        sent, applied = (
            Code(min(BLOCK, f * self.kept), ValueType(self.value_type)) for f in factors
        )
        return sent, applied


class Arguments(NamedTuple):
    """See `PeriodicSync`."""

    local_steps: int
    density: float
    values: str | None
    exchange: Callable[[Communicator], Exchange] | None
    outer_momentum: float
    outer_lr: float | None
    total_steps: int | None

    def check(self) -> None:
        """Raise ConfigError for a value out of its range, or one that would have no effect."""
        if self.local_steps < 1:
            raise ConfigError(f"local_steps must be at least 1, got {self.local_steps}")
        if self.total_steps is not None and self.total_steps < 1:
            raise ConfigError(f"total_steps must be at least 1, got {self.total_steps}")
        if not 1 / BLOCK <= self.density <= 1:
            raise ConfigError(
                f"density must be from 1/{BLOCK} to 1, got {self.density}; for fewer bytes raise "
                "local_steps"
            )
        if self.values not in (None, "float32", *QUANTISED):
            names = ", ".join(QUANTISED)
            raise ConfigError(f"values must be one of float32, {names}, got {self.values!r}")
        if self.exchange is not None and (self.density, self.values) != (DENSITY, VALUES):
            raise ConfigError(
                "density and values have no effect beside exchange, which has its own; leave "
                "exchange out"
            )
        check_outer_rates(self.outer_momentum, 1 if self.outer_lr is None else self.outer_lr)

    def for_exchange(self, peers: int) -> Settings:
        """Return the settings with which an `Exchange` is used."""
        return Settings(peers, float(self.outer_lr or 1), float(self.outer_momentum))

    def completed(self, entries: int, peers: int) -> Settings:
        """Return the settings for a model of so many trained entries."""
        settings = self.for_exchange(peers)
        if self.exchange is not None:
            return settings
        owners = peers if peers > _MAX_DIRECT else 1
        fragments = math.ceil(self.local_steps)
        settings = settings._replace(streams=True, fragments=fragments, owners=owners)
        if entries < MIN_ENTRIES:
            return settings
        if self.outer_lr is None and not self.outer_momentum:
            settings = settings._replace(outer_lr=_OUTER_LR.get(peers, _MAX_OUTER_LR))
        value_type = int(quantize.resolve(self.values or "float32"))
        return settings._replace(kept=round(self.density * BLOCK), value_type=value_type)
