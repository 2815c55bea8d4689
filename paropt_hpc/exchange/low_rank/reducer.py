"""Averages one chunk of a gradient, step after step."""

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count

import numpy as np

from paropt_hpc.exchange import reduce_scatter
from paropt_hpc.exchange.low_rank import bit_budget
from paropt_hpc.exchange.low_rank.bit_budget import Layout
from paropt_hpc.exchange.low_rank.codec import Codec, Format, Messages
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.schedule import SUBSPACE_RATE, Schedule, Step
from paropt_hpc.kernels.arrays import Array
from paropt_hpc.kernels.block_sync import Code
from paropt_hpc.kernels.quantize import ValueType

_ALL, _URGENT, _LATE = range(4), range(3), range(3, 4)  # the streams of a message
_UNEQUAL = (  # CUDA's assertions take at most 254 characters
    "the ranks have computed unequal mean gradients; install the same version of paropt-hpc on "
    "all, on GPUs without our kernels also the same PyTorch and TF32 settings, or send 4 bits"
)


class LowRankChunk:
    """The state of one chunk on one of several peers.

    `turn` spreads the longer shards of several chunks over their owners. With `holds`, a matrix
    that no rank has used gets zeros, and its late entries at its next use.
    """

    def __init__(
        self,
        peers: reduce_scatter.Peers,
        ops: Operations,
        layout: Layout,
        turn: int = 0,
        *,
        holds: bool = False,
        buffer: Callable[[int, int], Array] | None = None,
    ) -> None:
        self._peers, self._ops, self._turn = peers, ops, turn
        # A caller without late entries, which outlive a step, may reuse the messages' memory.
        self._reused = buffer
        self._arrays = Codec(ops, layout, holds=holds)
        self._codec: Codec = self._arrays.fastest()
        self._formats: dict[tuple[range, Code], Format] = {}
        self._postponed: Code | None = None  # of the Top-k entries that the last step has left
        self._late: Messages | None = None  # these, once they have arrived
        self._failure: Exception | None = None

    def average(self, gradient: Sequence[Array], step: Step) -> int:
        """Replace a vector, given in pieces, by the mean; collective. Return the bytes sent."""
        self.exchange_late()
        if self._failure is not None:
            raise self._failure
        self._project(gradient, step.retained)
        is_late = step.is_late or self._postponed is not None  # a loaded state may be further
        forms = [self._format(one, step.code) for one in ((_URGENT, _LATE) if is_late else (_ALL,))]
        late, self._late, self._postponed = self._late, None, None
        now = self._exchange(forms[0])
        equal = self._codec.decode(now, late, self._peers.size, step.pattern_rate, gradient)
        self._ops.require(equal, _UNEQUAL)
        self._codec.update_subspace(SUBSPACE_RATE, gradient if step.searches else [])
        self._postponed = step.code if is_late and self._arrays.matrices else None
        return sum(reduce_scatter.bytes_sent(self._peers, one.sizes) for one in forms)

    def exchange_late(self) -> None:
        """Exchange the postponed entries of the last step, and complete it; collective.

        The next step raises any error.
        """
        try:
            if self._postponed is not None and self._late is None and self._failure is None:
                self._late = self._exchange(self._format(_LATE, self._postponed))
            self._ops.complete(self._codec)  # last: if it fails, the peers have had their exchange
        except Exception as error:
            self._failure = self._failure or error

    def add_unsent(self, vector: Array) -> None:
        """Add what the residuals of this rank have not delivered, without late entries."""
        self._arrays.add_unsent(self._peers.size, [vector])

    def state(self) -> dict[str, Array]:
        """Return the state, without copies; call `exchange_late` first."""
        if self._failure is not None:  # no error: a script may be saving what it can
            logging.getLogger(__name__).warning(
                "the saved state lacks the last Top-k entries: %s", self._failure
            )
        self._ops.complete(self._codec)
        arrays = self._arrays
        found = {"residual": arrays.residual.values, "coefficients": arrays.coefficients.values}
        for number, matrices in enumerate(arrays.matrices):
            found |= {f"{number} {name}": one for name, one in matrices.state().items()}
        if any(one.holding.any() for one in arrays.matrices):
            found["held"] = arrays.held
        if self._late is not None:
            found |= {"late": self._late.data, "late code": np.array(self._postponed)}
        return found

    def load_state(self, saved: Mapping[str, Array]) -> None:
        """Continue from a state of the same layout; that of release 0.5.0 has fewer arrays."""
        for name, own in (self.state() | {"held": self._arrays.held}).items():
            if name in saved and own is not None:
                own[:] = self._ops.placed(saved[name])
        if "late" in saved:
            kept, value_type = saved["late code"].tolist()
            code = self._postponed = Code(kept, ValueType(value_type))
            self._late = Messages(self._format(_LATE, code), self._ops.placed(saved["late"]))

    def _project(self, gradient: Sequence[Array], retained: Array | None) -> None:
        """Add the gradient to a share of what is pending.

        The residuals are this rank's own. Late and held entries are shared, so they get the largest
        share that any rank flags: the means stay equal even if the ranks disagree.
        """
        if retained is None or (self._ops.xp is np and retained[0] == 1):
            self._codec.project(gradient)
            return
        arrays = self._arrays
        arrays.residual.values *= retained
        arrays.coefficients.values *= retained
        self._codec.project(gradient)
        arrays.flags.values *= arrays.flagged_shares <= retained

    def _format(self, streams: range, code: Code) -> Format:
        if (streams, code) not in self._formats:
            bounds = []
            for number, stream in enumerate(self._arrays.streams):
                records = len(stream.starts) - 1 if number in streams else 0
                shards = reduce_scatter.shards_of(self._peers, records, 1, self._turn + number)
                bounds.append([0, *(one.stop for one in shards)])
            self._formats[streams, code] = self._codec.format(bounds, code)
        return self._formats[streams, code]

    def _exchange(self, form: Format) -> Messages:
        pack, combine = partial(self._codec.pack, form), partial(self._codec.combine, form)
        data = reduce_scatter.allreduce(
            self._peers, form.sizes, self._reused or self._buffer, pack, combine
        )
        return Messages(form, data)

    def _buffer(self, _: int, size: int) -> Array:
        return self._ops.empty(size, "uint8")


def is_shared(name: str) -> bool:
    """Return whether an array of the state is equal on all peers."""
    return not name.endswith(("residual", "coefficients", "usual"))


class Mirror:
    """A second rank that has the same gradients."""

    rank, size = 0, 2

    def swap(self, outgoing: Sequence[Array], incoming: Sequence[Array]) -> None:
        """Return the message."""
        incoming[1][:] = outgoing[1]


def dry_run(ops: Operations, shapes: Sequence[tuple[int, ...]]) -> Callable[[Array], object]:
    """Return a function that takes a gradient of these shapes through the next step."""
    layout = bit_budget.layout_of(bit_budget.consecutive(shapes), 1)
    mean, steps = LowRankChunk(Mirror(), ops, layout), map(Schedule([layout], 1, 0).step, count(1))
    return lambda gradient: mean.average([gradient], next(steps))
