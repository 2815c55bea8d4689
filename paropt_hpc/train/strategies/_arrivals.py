"""How the leading parameter server waits for its workers."""

import math
from collections.abc import Iterator
from time import monotonic

from paropt_hpc.comm.core.polling import poll
from paropt_hpc.comm.mailbox import Mailbox
from paropt_hpc.errors import CollectiveTimeout

# The longest burst, as a share of the time of a gradient. Speculating costs about as much in steps.
_PATIENCE = 0.08


class Arrivals:
    """The ranks whose message with a tag can be received; at first, all workers are expected.

    Attributes
    ----------
    waited : float
        Seconds without an arrival.
    """

    def __init__(self, mail: Mailbox, tag: int, workers: int) -> None:
        self._mail, self._tag, self.waited = mail, tag, 0.0
        self._since = dict.fromkeys(range(workers), monotonic())  # of those that compute, in order
        self._took = dict.fromkeys(range(workers), 0.0)  # seconds of each one's last gradient

    def expect(self, worker: int) -> None:
        """Note that a worker begins a gradient."""
        self._since[worker] = monotonic()

    def next(self) -> int:
        """Return the next rank that arrives, with a deadline for each worker that computes."""
        late, since = next(iter(self._since.items()), (-1, monotonic()))
        timeout = self._mail.timeout
        rank = self._within(max(since + timeout - monotonic(), 1e-3) if timeout else math.inf)
        if rank is None:
            raise CollectiveTimeout(
                f"rank {late} (worker) did not push within {timeout:g} s; it may have "
                "died; raise PAROPT_TIMEOUT if one step takes longer"
            )
        return rank

    def burst(self) -> Iterator[int]:
        """Yield the next rank, and those that are there or due soon after it.

        If they are answered together, they share one speculation, which has all their gradients.
        Equally fast workers then get the final parameters.
        """
        patience = _PATIENCE * min((self._took[worker] for worker in self._since), default=0)
        rank: int | None = self.next()
        began = monotonic()
        while rank is not None:
            yield rank
            if (left := began + patience - monotonic()) <= 0:
                return
            ends = (since + self._took[worker] for worker, since in self._since.items())
            rank = self._within(left if any(abs(end - began) < patience for end in ends) else 0)

    def _within(self, seconds: float) -> int | None:
        def arrived() -> list[int]:  # a list, since rank 0 must count as true
            return [] if (rank := self._mail.sender(self._tag)) is None else [rank]

        began = monotonic()
        found = poll(arrived, seconds, self._mail.look)
        self.waited += monotonic() - began
        if found and found[0] in self._since:
            self._took[found[0]] = monotonic() - self._since.pop(found[0])
        return found[0] if found else None
