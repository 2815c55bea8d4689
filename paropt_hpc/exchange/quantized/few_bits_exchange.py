"""The public exchange in 0.25 to 8 bits. `paropt_hpc.exchange.quantized` takes its steps."""

from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.from_mpi4py import AnyCommunicator
from paropt_hpc.comm.rank_errors import in_step
from paropt_hpc.compress import CompressConfig, Compressor, why_whole
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.exchange import Exchange, ExchangeConfig
from paropt_hpc.exchange.low_rank.schedule import WARM_UP_STEPS
from paropt_hpc.exchange.quantized.reducer import QuantizedReducer, checked_bits
from paropt_hpc.kernels.arrays import Array, all_finite, on_gpu_of

# The typing standard has no literal floats, but pydantic checks and lists them.
_Bits = Literal[0.25, 0.5, 1, 2, 3, 4, 8]  # type: ignore[valid-type]


class FewBits(Exchange):
    """Averages gradients that travel in 0.25 to 8 bits per entry.

    From 2 bits on they are quantized. Below that, they are sent as a low-rank part plus Top-k,
    which needs the `shapes` of the parameters; `paropt_hpc.train.Replica` sets them.

    On several nodes, the ranks of each first sum their gradients uncompressed, in float32.
    Each then compresses one shard of the sum, so that a link carries one message per node.
    On a single node, every rank compresses its own gradient.

    Gradients of fewer than `paropt_hpc.compress.MIN_ENTRIES` entries, and those of a single rank,
    are sent uncompressed. The state has 2 bytes per entry of a shard, and 4 with the error feedback
    of 2 and 3 bits. On another number of ranks it starts anew. It also does if the same ranks
    form other nodes, but the next steps then deliver the residuals.

    Parameters
    ----------
    comm : Communicator
        The ranks that train together.
    bits : {0.25, 0.5, 1, 2, 3, 4, 8}
        Bits per entry. Scales add a quarter of a bit at 2 bits, and an eighth above.
    start_steps : int
        Below 2 bits, the steps of the compression warm-up, which send more.
    """

    __mean: QuantizedReducer | None = None  # after `start`, unless gradients are sent uncompressed

    @whole_numbers
    def __init__(
        self, comm: AnyCommunicator, bits: float = 4, *, start_steps: int = WARM_UP_STEPS
    ) -> None:
        super().__init__(comm)
        self.bits: Any = checked_bits(bits)
        if start_steps < 0:
            raise ConfigError(f"start_steps must be at least 0, got {start_steps}")
        self._start_steps = start_steps

    @whole_numbers
    def start(self, n: int, dtype: np.dtype[Any], xp: Any = np) -> None:
        """Allocate the state for gradients of `n` entries."""
        super().start(n, dtype, xp)
        self.sent_whole = why_whole(n, self.comm.size)
        self.__mean = None
        if not self.sent_whole:
            self.__mean = QuantizedReducer(self.comm, self.bits, None, aligns=False)
            self.__mean.start_steps = self._start_steps
            self.__mean.allocate(n, self.shapes or [(n,)], xp, is_direct=False)

    @in_step
    @on_gpu_of("gradient")
    def finish(self, gradient: Array, *, check: bool = False) -> bool:
        """Encode, combine and decode; collective. See `Exchange.finish`.

        A NaN on one rank reaches all, and leaves no trace in the state.
        """
        if self.__mean is None:
            self.comm.allreduce(gradient, "mean")
        else:
            self.__mean.bits = self.bits  # a caller may change them between steps
            self.__mean.average(gradient)
        return not check or all_finite(gradient)

    def note_clipping(self, factor: float) -> None:
        """Say by what the last mean has been multiplied; see `Exchange.note_clipping`."""
        if self.__mean is not None:
            self.__mean.note_clipping(factor)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of this rank, without copies; local."""
        return {} if self.__mean is None else self.__mean.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state of this rank if it is that of as many ranks; local."""
        if self.__mean is not None:
            self.__mean.bits = self.bits
            self.__mean.load_state_dict(state)


class FewBitsConfig(ExchangeConfig):
    """A gradient is compressed to `bits` per entry; at 4 it converges like a dense run."""

    name: Literal["few-bits"] = "few-bits"
    # per entry, plus an eighth for scales (a quarter at 2); below 2, of the whole message
    bits: _Bits = 4
    start_steps: Annotated[int, Field(ge=0)] = WARM_UP_STEPS  # below 2 bits, these send more

    def check(self, compress: CompressConfig) -> None:
        """Raise ValueError if a compressor is set too."""
        if compress.method != "none":
            raise ValueError(
                f"exchange.name = 'few-bits' has its own compression, got compress.method = "
                f"{compress.method!r}; leave one of them out"
            )

    def build(self, comm: Communicator, compressor: Compressor | None) -> Exchange:
        """Return the exchange."""
        return FewBits(comm, self.bits, start_steps=self.start_steps)
