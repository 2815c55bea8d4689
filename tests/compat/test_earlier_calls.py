"""Members that a release had, although the reference did not list them."""

import pytest

from paropt_hpc.comm import SerialCommunicator, allreduce


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("name", ["DenseReducer", "AllReduce"])
def test_a_reducer_sets_only_the_timeout_in_the_background(name, monkeypatch):
    comm, calls = SerialCommunicator(), []
    before = comm.timeout
    monkeypatch.setattr(comm._transport.endpoint, "set_timeout", lambda *both: calls.append(both))
    getattr(allreduce, name).set_timeout(comm._dense, 7)
    assert calls == [(7, True), (before, False)]
    assert comm.timeout == before
