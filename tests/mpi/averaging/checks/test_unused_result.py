"""A result that is thrown away in many calls in a row gets one warning."""

import timeit
from functools import partial

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.averaging.checks.unused_result import IN_A_ROW
from paropt_hpc.comm import Communicator, SerialCommunicator

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD = MPI.COMM_WORLD
CALLS = 2 * IN_A_ROW + 4
ARRAYS = {
    "vector": np.ones(5000, np.float32),
    "list": [np.ones(5000), np.ones((3, 2), np.float32)],
    "nested": {"loss": 1.0, "unused": None, "layer": (np.ones(5000),)},
}


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1) as made:
        yield made


def warnings(caplog):
    return WORLD.allreduce(caplog.text.count("thrown away the result"))


@pytest.mark.parametrize("kind", ARRAYS)
@pytest.mark.parametrize("method", [None, "quantized", "topk", "gossip"])
def test_a_call_as_a_statement_warns_once(comm, caplog, kind, method):
    average = Averager(comm, method=method)
    for _ in range(CALLS):
        if method == "gossip":
            _ = average.gradients(ARRAYS[kind], at=ARRAYS[kind])
        average(ARRAYS[kind])
    assert warnings(caplog) == 1


def test_it_is_found_later_and_through_functions_that_return_it(comm, caplog):
    average = Averager(comm)

    def allreduce(x):
        return partial(average, samples=1)(x)

    x = np.ones(3)
    for _ in range(5):
        x = allreduce(x)
    for _ in range(CALLS):
        allreduce(x)
    assert warnings(caplog) == 1


def in_an_expression(average, x, step):
    x -= 0.1 * average(x)


def as_an_argument(average, x, step):
    np.copyto(x, average(x))


def in_place(average, x, step):
    average(x, out=x)


def by_native_code(average, x, step):
    [].extend(map(average, [x]))


def by_a_function_that_returns_it(average, x, step):
    np.asarray(average(x))


def to_warm_up(average, x, step):
    if step < IN_A_ROW - 1:
        average(x)
    else:
        x[:] = average(x)


def in_every_other_call(average, x, step):
    average(x)
    average(x, out=x)


def only_on_rank_0(average, x, step):
    if WORLD.rank == 0:
        x[:] = average(x)
    else:
        average(x)


def to_time_it(average, x, step):
    timeit.timeit(lambda: average(x), number=1)


@pytest.mark.parametrize(
    "use",
    [
        in_an_expression,
        as_an_argument,
        in_place,
        by_native_code,
        by_a_function_that_returns_it,
        to_warm_up,
        in_every_other_call,
        only_on_rank_0,
        to_time_it,
    ],
)
def test_right_programs_get_no_warning(comm, caplog, use):
    average = Averager(comm)
    for step in range(CALLS):
        use(average, np.ones(3), step)
    assert warnings(caplog) == 0


def test_a_single_rank_loses_nothing(caplog):
    average = Averager(SerialCommunicator())
    for _ in range(CALLS):
        average(np.ones(3))
    assert warnings(caplog) == 0
