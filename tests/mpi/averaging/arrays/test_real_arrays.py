"""Python's numbers beside the arrays of a call."""

import ml_dtypes
import numpy as np
import pytest
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

each_mean = pytest.mark.parametrize(
    "options", [{}, {"method": "quantized"}, {"method": "topk"}, {"rtol": 1e-4}], ids=str
)


@pytest.fixture
def nodes(world):
    with placed(world, world.rank) as comm:
        yield comm


@each_mean
@pytest.mark.parametrize("in_place", [False, True])
def test_numbers_are_averaged_as_floats(nodes, options, in_place):
    average = Averager(nodes, **options)
    for _ in range(2):
        numbers = [kind(nodes.rank) for kind in (int, np.int64, float, np.float32)]
        given = [gradient := np.ones(5000, "f4"), *numbers]
        result = average(given, out=given if in_place else None)
        assert result[1:] == [(nodes.size - 1) / 2] * 4
        assert list(map(type, result[1:])) == [float, float, float, np.float32]
        assert (result is given) == (result[0] is gradient) == in_place


@each_mean
@pytest.mark.parametrize("kind", [np.float32, np.float64, np.array])
def test_a_number_takes_the_place_of_other_ranks_scalars(nodes, options, kind):
    for idle_ranks in [[0], [1], range(nodes.size)], [range(nodes.size), [0], []]:
        average = Averager(nodes, **options)
        for step, idle in enumerate(2 * idle_ranks):
            given = {"g": np.ones(5000, "f4"), "loss": 0 if nodes.rank in idle else kind(6.0)}
            loss = average(given, out=given if step % 2 else None)["loss"]
            assert loss == 6 - 6 * len(idle) / nodes.size
            if step > 1:
                average.load_state_dict(average.state_dict())


def test_a_number_in_out_takes_the_place_of_a_bfloat16(nodes):
    kind = ml_dtypes.bfloat16 if nodes.rank else float
    given = [np.ones(5, "f4"), kind(2 * nodes.rank)]
    Averager(nodes)(given, out=given)
    assert (given[1], type(given[1])) == (nodes.size - 1, kind)


def test_a_bare_number_cannot_be_out(nodes):
    with pytest.raises(ConfigError, match="must be writable"):
        Averager(nodes)(3, out=3)


def test_the_refusal_of_a_second_shape_names_the_all_reduce(nodes):
    (average := Averager(nodes))(np.ones(3))
    with pytest.raises(ConfigError, match=r"Communicator\.allreduce"):
        average(np.ones(4))
