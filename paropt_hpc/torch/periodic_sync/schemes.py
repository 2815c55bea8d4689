"""The ways to average the pseudo-gradients: one fragment in each step [1]_, or all at once.

References
----------
.. [1] A. Douillard et al., "Streaming DiLoCo with overlapping communication", 2025.
"""

import contextlib
import functools
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from paropt_hpc._util.nested import converted
from paropt_hpc._util.tensors import as_array
from paropt_hpc.averaging.state import as_tensor
from paropt_hpc.exchange import Exchange
from paropt_hpc.exchange.reduce_scatter import cut
from paropt_hpc.kernels.block_sync import BLOCK
from paropt_hpc.torch.periodic_sync import final_residuals as flushing
from paropt_hpc.torch.periodic_sync.collective import HEADER_BYTES, Flag, Header, PendingCollective
from paropt_hpc.torch.periodic_sync.kernel_calls import Bytes
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.report import Meter
from paropt_hpc.train.strategies.outer_step import average_changes

_TREND_ENTRIES = 1 << 14  # each round looks at so many, since none knows that it is the last


class Scheme(ABC):
    """Decides when a collective starts, what it carries, and what its arrival changes."""

    density: float  # share of the entries that a round sends
    overlaps: bool  # whether a collective travels while the next step computes
    trend = flushing.NO_TREND  # the `products` of the latest progress and the residual

    def step_bytes(self) -> float | None:
        """Return what this rank sends in a step, on average, if sizes alone decide that."""
        return None

    @abstractmethod
    def is_due(self, steps: int, local_steps: int) -> bool:
        """Return whether a collective starts, so many steps after the last; none is under way."""

    def start(self, pending: PendingCollective, header: Header, seed: int) -> None:
        """Start a collective; with `Flag.EMPTY` in the header it carries no change."""
        self.start_without_changes(pending, header)

    @abstractmethod
    def start_without_changes(self, pending: PendingCollective, header: Header) -> None:
        """Start one that other ranks can take for theirs, and leave the state as it is."""

    @abstractmethod
    def apply(self, pending: PendingCollective) -> None:
        """Move the common parameters after a collective has arrived."""

    def has_unsent_steps(self) -> bool:
        """Return whether the last collective may have left progress outside the residual."""
        return True

    def measure_trend(self) -> None:
        """Bring `trend` up to date, unless each round does."""
        return

    @abstractmethod
    def finish_round(self, exchange: Callable[[Flag, bool], object], flush: bool) -> None:
        """Send all progress, and with `flush` the residual; `exchange` is one collective."""

    def absorb(self) -> None:
        """Move any progress since the last collective into the residual, and settle."""
        return

    def state_dict(self) -> dict[str, Any] | None:
        """Return what the outer optimizer does not hold."""
        return None

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Restore it; it may be that of another scheme."""
        return


class Streaming(Scheme):
    """Sends one fragment in each step."""

    overlaps = True

    def __init__(self, outer: OuterOptimizer, meter: Meter) -> None:
        self._outer, self._meter = outer, meter
        self.density = outer.settings.kept / BLOCK

    def step_bytes(self) -> float:
        """Return the mean over the fragments and the peers."""
        outer, settings = self._outer, self._outer.settings
        codes = settings.codes()[: 1 if settings.owners == 1 else 2]
        fragments = range(len(outer.fragments))
        whole = sum(sum(outer.range_bytes(one, code)) for one in fragments for code in codes)
        return (settings.peers - 1) * (HEADER_BYTES + whole / len(fragments) / settings.owners)

    def is_due(self, steps: int, local_steps: int) -> bool:
        """Return True, after cutting the model anew if `local_steps` has changed."""
        outer = self._outer
        if local_steps != len(outer.fragments):
            outer.absorb()
            outer.cut_into(local_steps)
            outer.settle(outer.settings.ahead)
        return True

    def start(self, pending: PendingCollective, header: Header, seed: int) -> None:
        """Select the largest changes of a fragment, and start to send them."""
        code = self._outer.settings.codes(pending.flush)[0]
        empty = header.flags & Flag.EMPTY  # the messages of the others still need a snapshot
        message, finite = self._outer.select(
            pending.fragment, code._replace(kept=0) if empty else code, seed
        )
        if not finite:
            header = header._replace(flags=header.flags | Flag.NOT_FINITE)
        self._send(pending, header, None if empty else message, seed)

    def start_without_changes(self, pending: PendingCollective, header: Header) -> None:
        """Start to send zeros in place of a message."""
        self._send(pending, header, None, 0)

    def _send(
        self, pending: PendingCollective, header: Header, message: Bytes | None, seed: int
    ) -> None:
        outer, link, fragment = self._outer, self._meter.link, pending.fragment
        codes = outer.settings.codes(pending.flush)
        sizes = outer.range_bytes(fragment, codes[0])
        message = np.zeros(sum(sizes), np.uint8) if message is None else message
        if outer.settings.owners == 1:
            self._meter.bytes_sent += pending.send_to_all(link, header, message)
            return
        reselect = functools.partial(outer.reselect, fragment, link.rank, codes=codes, seed=~seed)
        sums = outer.range_bytes(fragment, codes[1])
        # On the link's thread the work of a device would stand behind that of the next step.
        here = outer.device.type != "cpu"
        with self._meter.waiting() if here else contextlib.nullcontext():
            self._meter.bytes_sent += pending.send_to_owners(
                link, header, cut(message, sizes), reselect, sums, on_this_thread=here
            )

    def apply(self, pending: PendingCollective) -> None:
        """Apply the messages."""
        pending.apply(self._outer)

    def measure_trend(self) -> None:
        """Compare the residual with the progress of each fragment since it was last sent."""
        vectors = self._outer.vectors
        self.trend = flushing.products(
            (recent, vectors["residual"][segment.in_state], vectors["common"][segment.in_state])
            for segment, recent in self._outer.pseudo_gradients()
        )

    def finish_round(self, exchange: Callable[[Flag, bool], object], flush: bool) -> None:
        """Send the other fragments, or to flush all of them."""
        for _ in self._outer.fragments[0 if flush else 1 :]:
            exchange(Flag.DONE, flush)

    def absorb(self) -> None:
        """Do so for each fragment."""
        self._outer.absorb()
        self._outer.settle()


class Averaging(Scheme):
    """Averages all at once by an exchange, which holds the residual; creation is collective."""

    overlaps = False

    def __init__(self, outer: OuterOptimizer, meter: Meter, exchange: Exchange) -> None:
        self._outer, self._meter, self._exchange = outer, meter, exchange
        self._changes = torch.empty_like(outer.vectors["common"])
        exchange.start(len(self._changes), as_array(self._changes).dtype)
        self.density = exchange.density
        self._share_residual()

    def is_due(self, steps: int, local_steps: int) -> bool:
        """Return whether the round is over."""
        return steps >= local_steps

    def start_without_changes(self, pending: PendingCollective, header: Header) -> None:
        """Start to send the header alone; `apply` sends any changes."""
        self._meter.bytes_sent += pending.send_to_all(self._meter.link, header)

    def apply(self, pending: PendingCollective) -> None:
        """Average the pseudo-gradients and apply them; collective."""
        with self._meter.blocking():
            vectors, recent = self._outer.vectors, self._outer.pseudo_gradient(self._changes)
            if "residual" in vectors:
                some = slice(None, None, len(recent) // _TREND_ENTRIES | 1)
                triple = recent[some], vectors["residual"][some], vectors["common"][some]
                self.trend = flushing.products([triple])
            average_changes(self._exchange, as_array(recent))
            self._share_residual()
            self._outer.move(recent)

    def has_unsent_steps(self) -> bool:
        """Return whether parameters have changed since."""
        return bool(self._outer.moved())

    def finish_round(self, exchange: Callable[[Flag, bool], object], flush: bool) -> None:
        """Apply the residuals of all ranks, whole, if they are to be flushed; collective."""
        if flush and (residual := self._outer.vectors.get("residual")) is not None:
            with self._meter.blocking() as comm:
                comm.allreduce(as_array(self._changes.copy_(residual)), "mean")
                residual.zero_()
                self._outer.move(self._changes)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the exchange as tensors, without copies."""
        residual = self._outer.vectors.get("residual")
        return converted(
            self._exchange.state_dict(),
            np.ndarray,
            lambda array: residual if array is self._exchange.residual else as_tensor(array),
        )

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Restore the state of the exchange."""
        if state:
            arrays = converted(state, torch.Tensor, lambda tensor: as_array(tensor.cpu()).copy())
            self._exchange.load_state_dict(arrays)
            self._share_residual()

    def _share_residual(self) -> None:
        self._outer.vectors.pop("residual", None)
        if self._exchange.residual is not None:
            self._outer.vectors["residual"] = torch.from_numpy(self._exchange.residual)
