"""A clock that advances only by sleeping, so that a test does not depend on the machine's load."""

from paropt_hpc.comm import mailbox
from paropt_hpc.comm.allreduce import dense_reducer
from paropt_hpc.comm.core import transport
from paropt_hpc.comm.network import emulated_link, pacing


class FakeClock:
    """Replaces `time` in some modules."""

    def __init__(self, monkeypatch, *modules):
        self.now = 0.0
        for module in modules:
            monkeypatch.setattr(module, "time", self)

    def perf_counter(self):
        return self.now

    monotonic = perf_counter

    def sleep(self, seconds):
        self.now += seconds


def link_clock(monkeypatch):
    """Return the clock of the emulated links that this rank creates from now on."""
    # The link that the process shares may be reserved until a time of the real clock.
    monkeypatch.setattr(emulated_link, "_link_of_process", emulated_link.EmulatedLink)
    return FakeClock(monkeypatch, dense_reducer, emulated_link, mailbox, pacing, transport)
