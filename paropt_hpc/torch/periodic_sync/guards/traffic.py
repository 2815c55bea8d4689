"""Names the collectives of the script and its libraries that cross nodes in every step.

Each makes the training wait for the link, which `PeriodicSync` otherwise hides.
"""

import logging
from collections.abc import Collection

from paropt_hpc.torch import traffic

_log = logging.getLogger(__name__)


class HiddenTraffic:
    """Watches the first steps of one rank, whose node has the global ranks `node`."""

    def __init__(self, node: Collection[int], few_bits: str) -> None:
        self._traffic, self._few_bits = traffic.Traffic(node), few_bits

    def step(self, bytes_sent: int) -> None:
        """Note the end of a step, and the bytes that `PeriodicSync` has sent so far."""
        sources, own_bytes = self._traffic.step(bytes_sent) or ([], 0.0)
        for source in sources:
            _log.warning(
                "PeriodicSync: in every step %s (%s) makes %.3g collective call(s) between nodes, "
                "on %s bytes beside the %s that PeriodicSync sends, and waits for the link; %s. "
                "If it must stay, consider %s",
                *(source.module, ", ".join(source.functions), source.calls),
                *(f"{source.nbytes:,}", f"{own_bytes:,.0f}", source.remedy, self._few_bits),
            )
