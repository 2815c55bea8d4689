"""Ranks must gossip alike, and equally often."""

import pytest

from paropt_hpc.comm import Communicator, topology
from paropt_hpc.errors import ConfigError, RankFailed
from paropt_hpc.gossip.checks.step_counts import StepCounter

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(4,))]


def test_other_options_are_refused_on_all_ranks(comm):
    with pytest.raises(
        ConfigError, match=r"gossip alike, .* bits=0 on rank 0 and .* bits=1 on rank 1"
    ):
        StepCounter().start(comm, topology.ring(comm.size), f", bits={comm.rank}")


def counted(comm, steps):
    (counter := StepCounter()).start(comm, ring := topology.ring(comm.size))
    for step in range(steps):
        for _ in range(1 + comm.rank):  # a step that has raised is begun again
            counter.begin(ring, step)
        counter.count()
    counter.compare(ring, steps)
    comm.barrier()


def test_only_a_further_step_ends_all(world):
    counted(comm := Communicator(world, check=False), 2)
    with pytest.raises(RankFailed, match="all ranks must take equally many steps"):
        counted(comm, 2 + (comm.rank == 0))
    world.Barrier()
    comm.abandon()
