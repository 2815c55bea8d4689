"""The sums of a rank's traffic over all operations, cheap enough to read in every step."""

from collections.abc import Collection
from typing import Any

from paropt_hpc.comm.core.native_endpoint import OPERATIONS
from paropt_hpc.comm.network.traffic import Traffic

# The seconds waited, the bytes sent, the seconds in the timed operations, and the calls.
Sums = tuple[float, int, float, int]


class Totals:
    """Adds the native counters, without taking them, to sums that it keeps of Python's."""

    def __init__(self, timed: Collection[str]) -> None:
        self._timed = timed
        self._mask = sum(1 << code for code, name in enumerate(OPERATIONS) if name in timed)
        self._sums: Sums = 0.0, 0, 0.0, 0
        self._changes = -1  # of the traffic, when it had these sums

    def of(self, transport: Any) -> Sums:
        """Return those of a `Transport`, which must be the same in all calls."""
        traffic = transport.recorded
        if traffic.revision != self._changes:
            self._changes = traffic.revision
            self._sums = self._summed(traffic)
        waiting, sent, seconds, calls = transport.endpoint.untaken_traffic(self._mask)
        sums = self._sums
        return waiting + sums[0], sent + sums[1], seconds + sums[2], calls + sums[3]

    def _summed(self, traffic: Traffic) -> Sums:
        waiting = seconds = 0.0
        sent = calls = 0
        # Its properties would make a call for each counter, and another thread may add one.
        for name, counter in traffic.operations.copy().items():
            waiting += counter.waiting
            sent += counter.bytes_sent
            calls += counter.calls
            if name in self._timed:
                seconds += counter.seconds
        return waiting, sent, seconds, calls
