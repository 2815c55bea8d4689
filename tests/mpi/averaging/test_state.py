"""What travels in the options of a state, and the states of version 1."""

from contextlib import closing

import numpy as np
import pytest
from mpi4py import MPI
from whole_step import step_of

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.averaging import state as states
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.transient_state import LEVELS

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

WORLD = MPI.COMM_WORLD
GRADIENT = np.linspace(-1, 1, 5000)
every_method = pytest.mark.parametrize("method", ["topk", "quantized", "gossip"])


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1) as made:
        yield made


def test_the_constants_of_top_k_are_not_compared_as_text():
    saved = "density=0.08 (method='topk': overshoots of 0.175 and 0.55)"
    assert states.fit(saved, "density=0.08 (method='topk')")
    assert not states.fit(saved, "density=0.04 (method='topk')")
    assert not states.fit(saved, "density=0.08")


@every_method
def test_levels_stay_with_their_rank(comm, method, tmp_path):
    folder = WORLD.bcast(tmp_path)
    levels = [comm.rank, 1 / 3]
    first = Averager(comm, method=method)
    step_of(first, GRADIENT)
    own = first._method.state_dict() | {LEVELS: levels}
    first._method.state_dict = lambda: own
    assert LEVELS not in first.state_dict()["state"]
    with closing(Checkpointer(folder, first)) as checkpointer:
        checkpointer.step(checkpointer.restore(GRADIENT))
        checkpointer.save()

    def restored_levels(ranks):
        second = Averager(ranks, method=method)
        with closing(Checkpointer(folder, second)) as checkpointer:
            checkpointer.restore(GRADIENT)
        return states.contents(second.state_dict())[0].get(LEVELS)

    assert restored_levels(comm) == levels
    if comm.rank == 0:
        assert restored_levels(MPI.COMM_SELF) is None


@pytest.mark.parametrize("saves_first", [False, True])
@pytest.mark.parametrize(
    "options", [{"density": 0.5}, {"density": 0.5, "hierarchical": True}], ids=str
)
def test_a_stored_residual_of_a_short_array_is_delivered_once(world, options, saves_first):
    zeros = [np.zeros(size, "f4") for size in (70, 10, 5000)]
    with Communicator(world, node_size=1 + (world.size > 2)) as comm:
        (average := Averager(comm, **options))(zeros)
        state = average.state_dict()
        # Earlier releases have compressed such arrays too.
        own = state["state"].get("share") or state["state"]["compressor"]
        own["residual"][:] = 1
        average.load_state_dict(state)
        if saves_first:
            average.finish(zeros)
            average.load_state_dict(average.state_dict())
        means = [np.concatenate(average(zeros)) for _ in range(20)]
    arrived = sum(means)
    assert arrived[0] > 0
    np.testing.assert_allclose(arrived, arrived[0], rtol=1e-5)
