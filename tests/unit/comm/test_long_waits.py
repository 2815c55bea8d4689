"""The report of a long wait, by a pretended clock."""

from types import SimpleNamespace

import pytest

from paropt_hpc.comm.core import polling

pytestmark = pytest.mark.launching


@pytest.mark.parametrize(("length", "reports"), [(59, 0), (100, 3), (300, 1)])
def test_each_long_wait_is_reported_once(monkeypatch, caplog, length, reports):
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=iter(range(300)).__next__))
    waits = polling.LongWaits(60)
    for second in range(300):
        waits.look(second // length, lambda: "rank 3")
    assert caplog.messages == ["paropt: still waiting after 60 s: rank 3"] * reports
