"""Wait for other ranks by polling, at short intervals first and longer ones later.

An MPI library makes progress only while it is called, so a rank cannot block. For 2 ms it yields
the core between polls. Then it sleeps for 2 % of the time already waited, up to 1 ms. So a wait
ends soon after its condition is true, and a long wait uses almost no processor time.
"""

import math
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from paropt_hpc.errors import CollectiveTimeout

__all__ = ["Testable", "poll", "wait_until"]

_T = TypeVar("_T")
_EAGER = 100  # polls before the first look at the clock
_AWAKE = 2e-3  # seconds without sleep: a long message needs both sides to poll


class Testable(Protocol):
    """An MPI request, or an object with the same method."""

    def Test(self) -> bool:
        """Return whether it is done."""
        ...


class Background:
    """The `idle` of a thread that swaps beside the training, with which it waits natively.

    Until the training waits for it, the thread polls once in `interval` seconds and no timeout
    runs. `resting` is set whenever it leaves the core to the training.
    """

    def __init__(self, interval: float, module: Any) -> None:
        self.interval, self.bell = interval, module and module.Doorbell()
        self.awaited, self.resting = threading.Event(), threading.Event()

    def set(self, awaited: bool) -> None:
        """Say whether the training waits."""
        self.awaited.set() if awaited else self.awaited.clear()
        if self.bell:
            self.bell.set(awaited)

    def __call__(self) -> bool:
        """Sleep for an interval; return whether the training still computes."""
        self.resting.set()
        return not self.awaited.wait(self.interval)


def poll(
    ask: Callable[[], _T],
    seconds: float = math.inf,
    look: Callable[[], None] | None = None,
    rest: Callable[[float], None] | None = None,
) -> _T | None:
    """Call `ask` until its result is true, and return it; None after `seconds`.

    Parameters
    ----------
    ask : callable
    seconds : float
        0 calls it once.
    look : callable, optional
        Called repeatedly during long waits; raises to end the wait, for instance if a rank failed.
    rest : callable, optional
        Waits natively for a while; it gets the seconds waited so far.
    """
    for _ in range(_EAGER if seconds and not rest else 1):
        if answer := ask():
            return answer
    begun = time.perf_counter()
    while (waited := time.perf_counter() - begun) < seconds:
        if look is not None and waited >= _AWAKE:
            look()
        if rest is not None:
            rest(waited)
        elif waited < _AWAKE:
            os.sched_yield()
        else:
            time.sleep(min(1e-3, waited / 50))
        if answer := ask():
            return answer
    return None


def wait_until(
    done: Callable[[], object],
    timeout: float,
    fault: str,
    look: Callable[[], None] | None = None,
) -> None:
    """Call `done` until its result is true.

    Parameters
    ----------
    done : callable
    timeout : float
        Seconds; 0 for no limit.
    fault : str
        Start of the error text, for instance "rank 3 did not send".
    look : callable, optional
        As in `poll`.

    Raises
    ------
    CollectiveTimeout
        After `timeout`.
    """
    if not poll(done, timeout or math.inf, look):
        raise CollectiveTimeout(
            f"{fault} within {timeout:g} s; raise PAROPT_TIMEOUT if it is only slow"
        )
