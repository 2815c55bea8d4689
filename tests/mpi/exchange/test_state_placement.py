"""Arrays on the host keep their state there."""

import numpy as np

from paropt_hpc.exchange import state_placement


def test_a_fact_of_one_rank_reaches_all_without_traffic(comm):
    comm.traffic.reset()
    assert state_placement.on_any_rank(comm, comm.rank == comm.size - 1)
    assert not state_placement.on_any_rank(comm, False)
    assert comm.traffic.bytes_sent == 0


def test_without_a_gpu_nothing_is_placed_on_one(comm, monkeypatch):
    monkeypatch.setenv("PAROPT_GPU_STATE", "1")
    assert not state_placement.stays_on_gpu(comm, None, 1, "gossip")
    assert state_placement.common_module(comm, np) is np
