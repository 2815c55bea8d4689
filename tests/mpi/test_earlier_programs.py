"""What programs of earlier releases rely on, apart from names and arguments."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator, ReceiveRequest, Request
from paropt_hpc.errors import StoppedError
from paropt_hpc.train import Config, Trainer, step

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.mark.parametrize("backend", [None, "reference"])
def test_the_methods_of_request_take_a_request(world, backend):
    with Communicator(world, backend=backend, timeout=20) as comm:
        arrived, total, source = np.zeros(4), np.ones(4), (comm.rank - 1) % comm.size
        sent = comm.isend(np.ones(4), (comm.rank + 1) % comm.size)
        requests = [comm.irecv(arrived, source), sent, comm.iallreduce(total)]
        for _ in range(2):
            assert [*map(Request.wait, requests)] == [None] * 3
        assert all(map(Request.done, requests))
        assert ReceiveRequest.source.fget(requests[0]) == source
    assert (arrived[0], total[0]) == (1, world.size)


@pytest.mark.parametrize(
    ("is_slow", "signal_at", "saved_at"), [(True, 2, 8), (True, 10, 16), (False, 10, 24)]
)
def test_gossip_defers_a_signal_only_while_all_steps_are_short(
    comm, monkeypatch, is_slow, signal_at, saved_at
):
    monkeypatch.setattr(step, "_SHORT_STEP", 0 if is_slow and comm.rank == 1 else 100)
    tables = {"train": {"batch": 16}, "strategy": {"name": "gossip"}, "model": {"hidden": [4]}}
    trainer = Trainer(
        Config.model_validate(tables),
        comm,
        signal=lambda: 15 * (comm.rank == 0 and trainer.meter.steps >= signal_at),
    )
    with pytest.raises(StoppedError):
        trainer.run()
    assert trainer.meter.steps == saved_at
