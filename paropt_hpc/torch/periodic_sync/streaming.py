"""The default scheme: each step sends one fragment, which arrives a step later [1]_.

References
----------
.. [1] A. Douillard et al., "Streaming DiLoCo with overlapping communication", 2025.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import numpy as np

from paropt_hpc.exchange.owners import cut
from paropt_hpc.kernels.block_sync import BLOCK
from paropt_hpc.torch.periodic_sync import flush as flushing
from paropt_hpc.torch.periodic_sync.collective import HEADER_BYTES, Flag, Header, PendingCollective
from paropt_hpc.torch.periodic_sync.meter import Meter
from paropt_hpc.torch.periodic_sync.outer_optimizer import OuterOptimizer
from paropt_hpc.torch.periodic_sync.passes import Bytes


class Streaming:
    """A `Scheme`."""

    overlaps = True

    def __init__(self, outer: OuterOptimizer, meter: Meter) -> None:
        self._outer, self._meter = outer, meter
        self.density = outer.settings.kept / BLOCK
        self.trend = flushing.NO_TREND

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

    def has_unsent_steps(self) -> bool:
        """Return True: the other fragments have."""
        return True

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

    def state_dict(self) -> None:
        """Return nothing."""

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Do nothing."""
