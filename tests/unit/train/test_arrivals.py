"""The leading server's wait for its workers, on a clock of the test's own."""

import pytest

from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.train.strategies import _arrivals


class Workers:
    """A mailbox at which each worker arrives after its own time."""

    timeout, look = 1000, None

    def __init__(self, monkeypatch, usual):
        self.now, self.due = 0, dict(enumerate(usual))
        monkeypatch.setattr(_arrivals, "monotonic", lambda: self.now)
        monkeypatch.setattr(_arrivals, "poll", self.poll)
        self.arrivals = _arrivals.Arrivals(self, 0, len(usual))
        while self.due:
            self.arrivals.next()

    def begin(self, seconds):
        self.now, self.due = 0, dict(enumerate(seconds))
        for worker in self.due:
            self.arrivals.expect(worker)

    def poll(self, ask, seconds, look):
        self.now = max(self.now, min([self.now + seconds, *self.due.values()]))
        return ask()

    def sender(self, tag):
        first = next((worker for worker, due in self.due.items() if due <= self.now), None)
        self.due.pop(first, None)
        return first


@pytest.mark.parametrize(
    ("usual", "now", "together", "answered_at"),
    [
        ([100, 100, 100], [102, 100, 101], [1, 2, 0], 102),
        ([100, 100, 400], [100, 101, 400], [0, 1], 101),  # nobody waits for a known straggler
        ([100, 100, 100], [100, 101, 500], [0, 1], 100 + 100 * _arrivals._PATIENCE),
        ([100, 200, 300], [100, 100, 101], [0, 1], 100),  # one is there, though not due
    ],
)
def test_a_burst_has_the_workers_that_are_due(monkeypatch, usual, now, together, answered_at):
    workers = Workers(monkeypatch, usual)
    workers.begin(now)
    assert (list(workers.arrivals.burst()), workers.now) == (together, answered_at)


def test_a_busy_server_answers_though_more_workers_are_there(monkeypatch):
    workers = Workers(monkeypatch, [100] * 3)
    workers.begin([100] * 3)
    for _ in workers.arrivals.burst():
        workers.now += 50
    assert list(workers.due) == [1, 2]


def test_the_deadline_of_a_worker_runs_while_others_arrive(monkeypatch):
    workers = Workers(monkeypatch, [100, 100])
    workers.begin([900, 5000])
    workers.arrivals.expect(workers.arrivals.next())
    with pytest.raises(CollectiveTimeout, match=r"rank 1 \(worker\) did not push within 1000 s"):
        workers.arrivals.next()
    assert workers.now == 1000
