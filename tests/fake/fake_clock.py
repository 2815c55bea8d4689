"""A clock that advances only by sleeping, so that a test does not depend on the machine's load."""

import itertools
from numbers import Real

from paropt_hpc.comm import mailbox
from paropt_hpc.comm.allreduce import dense_reducer
from paropt_hpc.comm.core import collective_base
from paropt_hpc.comm.network import emulated_link


class FakeClock:
    """Replaces `time` in some modules, or the `perf_counter` that they have imported from it."""

    def __init__(self, monkeypatch, *modules, now=0.0):
        self.now = now
        self._monkeypatch = monkeypatch
        for module in modules:
            if hasattr(module, "perf_counter"):
                monkeypatch.setattr(module, "perf_counter", self.perf_counter)
            else:
                monkeypatch.setattr(module, "time", self)

    def perf_counter(self):
        return self.now

    monotonic = perf_counter

    def sleep(self, seconds):
        self.now += seconds

    def slowed(self, call, seconds):
        """Return a function that sleeps, and then makes the call.

        `seconds` is a number, a sequence with one for each call, or a function of the arguments.
        """
        if isinstance(seconds, Real):
            seconds = itertools.repeat(seconds)
        costs = None if callable(seconds) else iter(seconds)

        def slow_call(*arguments, **named):
            self.sleep(seconds(*arguments, **named) if costs is None else next(costs))
            return call(*arguments, **named)

        return slow_call

    def slow_down(self, owner, name, seconds):
        """Replace a function of a module, a class or an object by the `slowed` one."""
        self._monkeypatch.setattr(owner, name, self.slowed(getattr(owner, name), seconds))


def known_times(monkeypatch, *modules):
    """Return a clock for a test of reported times; it begins late, so no reading is a duration."""
    return FakeClock(monkeypatch, *modules, now=1000.0)


def link_clock(monkeypatch):
    """Return the clock of the emulated links that this rank creates from now on."""
    # The link that the process shares may be reserved until a time of the real clock.
    monkeypatch.setattr(emulated_link, "_link_of_process", emulated_link.EmulatedLink)
    return FakeClock(
        monkeypatch, dense_reducer, emulated_link, mailbox, emulated_link, collective_base
    )
