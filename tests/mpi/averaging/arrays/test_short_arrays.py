"""Arrays of at most 16 entries, which the named methods average exactly."""

import sys
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.averaging.arrays import packing
from paropt_hpc.comm import Communicator
from paropt_hpc.kernels import backend

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize("method", ["topk", "quantized"]),
    pytest.mark.ranks(2, 3),
]

WORLD = MPI.COMM_WORLD


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1 + (WORLD.size > 2)) as made:
        yield made


def gradient(step, size=6000):
    return np.random.default_rng([step, WORLD.rank]).standard_normal(size, "f4")


def short_arrays(x):
    matrix = np.arange(16, dtype="f4").reshape(4, 4).T
    return [np.float32([x / 1024, 1000]), matrix + x, np.float16([x]), np.full(16, x * 1j, "c8")]


@pytest.mark.parametrize("kernels", ["native", "reference"])
@pytest.mark.parametrize("way", ["new", "in place", "weighted", "finish"])
@pytest.mark.parametrize("count", [3, 4], ids=["real", "complex"])
def test_they_are_exact_and_leave_the_gradient_alone(
    comm, method, kernels, way, count, monkeypatch
):
    monkeypatch.setattr(packing, "backend", SimpleNamespace(**vars(backend)))
    packing.backend.name = lambda: kernels
    average, control = (Averager(comm, method=method) for _ in range(2))
    samples = int(comm.rank == 1) if way == "weighted" else None
    mean_rank = 1 if way == "weighted" else (comm.size - 1) / 2
    if way == "finish":
        average, control = average.finish, control.finish
    means = []
    for step in range(3):
        given = [*short_arrays(comm.rank + step)[:count], gradient(step)]
        expected = control([*map(np.zeros_like, given[:-1]), given[-1]], samples=samples)[-1]
        means.append(average(given, out=given if way == "in place" else None, samples=samples))
        np.testing.assert_equal(means[-1][-1], expected)
    for step, mean in enumerate(means):
        np.testing.assert_equal(mean[:-1], short_arrays(mean_rank + step)[:count])


@pytest.mark.parametrize("kind", [float, np.float64, np.array])
def test_a_count_keeps_its_digits_without_a_warning(comm, method, kind, caplog):
    average = Averager(comm, method=method)
    for step in range(3):
        count = kind(2.0**40 + 2 * comm.rank)
        mean = average({"count": count, "gradient": gradient(step), "late": 0.5 if step else None})
        assert type(mean["count"]) is type(count)
        assert mean["count"] == 2**40 + comm.size - 1
    assert mean["late"] == 0.5
    assert not caplog.text


def test_a_step_is_dropped_if_only_a_short_array_overflows(comm, method):
    average = Averager(comm, method=method)
    for step in range(12):
        is_bad = step in (4, 8)
        scale, bias = (1e6, np.inf) if is_bad and comm.rank == 1 else (1, 1)
        mean = average([scale * gradient(step), np.float32([bias])])
        assert np.isinf(mean[1]) if is_bad else abs(mean[0]).max() < 20


@pytest.mark.medium
@pytest.mark.parametrize("sizes", [[16] * 300, [17] * 300, [3] * 400 + [4000], [1] * 100 + [4000]])
def test_no_arrays_take_more_than_the_dense_bytes(comm, method, sizes):
    given = np.split(gradient(0, sum(sizes)), np.cumsum(sizes)[:-1])

    def step(average):
        average(given)
        average.load_state_dict(average.state_dict())
        average(given)
        before = comm.traffic.bytes_sent
        return average(given)[0], WORLD.allreduce(comm.traffic.bytes_sent - before)

    mean, sent = step(Averager(comm, method=method))
    exact, dense = step(Averager(comm))
    assert sent <= dense
    assert np.allclose(mean, exact, atol=1e-6) == (sizes[0] <= 16 or sent == dense)


@pytest.mark.parametrize("beside", ["arrays", "a float"])
def test_more_arrays_add_no_call_of_python(comm, method, beside):
    def calls(count):
        given = np.split(gradient(0, 20_000), count)
        given += [0.5] if beside == "a float" else np.split(gradient(1, 40), count)
        average = Averager(comm, method=method)
        for _ in range(2):
            average(given)
        files = []
        sys.setprofile(lambda frame, *_: files.append(frame.f_code.co_filename))
        average(given)
        sys.setprofile(None)
        return sum("averaging" in one for one in files)

    assert calls(40) == calls(4)


def test_a_further_overflow_of_a_short_array_loses_no_residual(comm, method):
    def means(script):
        average = Averager(comm, method=method, bits=2)
        found = []
        for letter in script:
            bias = np.inf if letter == "b" and comm.rank == 1 else 1
            mean = average([gradient(len(found)), np.float32([bias])])
            if letter == ".":
                found.append(mean[0])
        return found

    np.testing.assert_array_equal(means(".b..b.."), means(".b...."))
