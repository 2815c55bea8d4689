"""What the methods send exactly, since 4 bits or Top-k would ruin it."""

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.averaging import methods
from paropt_hpc.exchange.delta.thresholds import Thresholds

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD = MPI.COMM_WORLD
N = 9001
LAYOUTS = sorted({tuple(range(WORLD.size)), (0, *[1] * (WORLD.size - 1))})
each_method = pytest.mark.parametrize("method", ["quantized", "topk"])


@pytest.fixture(scope="module", params=LAYOUTS, ids=str)
def comm(request):
    with placed(WORLD, request.param[WORLD.rank]) as made:
        yield made


@pytest.fixture
def no_room(monkeypatch):
    monkeypatch.setattr(methods, "Thresholds", lambda: Thresholds(max_share=1000))


def common(seed, n=N):
    return np.random.default_rng(seed).standard_normal(n)


def noise(step, n=N):
    return common([step, WORLD.rank, n], n)


def are_exact(average, given):
    """Take a step in place, and return for each array whether it has got the exact mean."""
    exact = [WORLD.allreduce(one) / WORLD.size for one in given]
    average(given, out=given)
    errors = [
        abs(one - mean).max() / abs(mean).max() for one, mean in zip(given, exact, strict=True)
    ]
    return [error < 1e-6 for error in errors]


@each_method
@pytest.mark.usefixtures("no_room")
@pytest.mark.parametrize("loads", [(), (6,), (7, 15, 23, 31), (14, 15)], ids=str)
@pytest.mark.parametrize("start", [1, 0])
def test_parameters_without_copies_are_exact(comm, method, loads, start, caplog):
    average, weights = Averager(comm, method=method), [start * common(0), start * common(1, 300)]
    for step in range(72):
        for one in weights:
            one[:] = 100 * common(step, one.size) if step in loads else one
            one += 0.002 * (noise(step, one.size) + common(2, one.size))
        assert all(are_exact(average, weights)), step
    report = average.report()
    assert (report.form, "too little noise" in report.reason) == ("dense", True)
    assert "bits" not in report.options
    assert not caplog.text


@pytest.mark.usefixtures("no_room")
@pytest.mark.parametrize(("signal", "density"), [(0, 1), (1, 1), (0, 1e-3)])
def test_gradients_without_copies_have_their_bytes_from_call_8_on(comm, signal, density):
    average, fixed = (Averager(comm, method="quantized", bits=bits) for bits in (None, 4))
    sent = np.zeros((2, 2))
    for step in range(31):
        gradient = signal * common(0, 10 * N) + noise(step, 10 * N)
        gradient *= np.random.default_rng([step, WORLD.rank]).random(10 * N) < density
        for one, total in zip((average, fixed), sent, strict=True):
            before = comm.traffic.bytes_sent, comm.traffic["allreduce"].calls
            one(gradient)
            after = comm.traffic.bytes_sent, comm.traffic["allreduce"].calls
            total += np.subtract(after, before) * (step >= 7)
    (own_bytes, own_calls), (fixed_bytes, fixed_calls) = WORLD.allreduce(sent)
    assert own_bytes < 1.05 * fixed_bytes
    assert own_calls - fixed_calls == 3 * WORLD.size  # the verdicts of calls 8, 16 and 24


@each_method
@pytest.mark.usefixtures("no_room")
def test_a_deterministic_loop_without_copies_converges(comm, method):
    average, weights, own = Averager(comm, method=method), np.zeros(N), noise(0)
    for _ in range(70):
        weights -= 0.3 * average(weights - own)
    assert abs(weights - WORLD.allreduce(own) / WORLD.size).max() < 1e-8


@pytest.mark.usefixtures("no_room")
def test_a_short_steady_array_beside_noise_is_exact_without_copies(comm):
    average = Averager(comm, method="quantized")
    for step in range(12):
        assert are_exact(average, [noise(step), common(0, 100)]) == [step < 7, True]


DELICATE = {
    "squares": np.square,
    "negated squares": lambda x: -(x**2),
    "rounded variances": lambda x: x.clip(0) - 1e-9,
    "tiny": lambda x: 1e-50 * x,
    "huge": lambda x: 1e40 * x,
    "beyond any square": lambda x: 1e200 * x,
}


@each_method
@pytest.mark.parametrize("kind", DELICATE)
@pytest.mark.parametrize("n", [200, N])
def test_delicate_noise_is_exact_from_call_8_on(comm, method, kind, n):
    average = Averager(comm, method=method)
    for step in range(70):
        found = are_exact(average, [noise(step + 100), DELICATE[kind](noise(step, n))])
        assert step < 7 or found == [n == N, True], step
        if step in (20, 45):
            average.load_state_dict(average.state_dict())
    report = average.report()
    assert report.form == ("dense" if n == N else method)
    assert ("extreme" if kind in ("tiny", "huge", "beyond any square") else "sign") in report.reason


@each_method
def test_negative_noise_keeps_its_sign_from_call_1_on(comm, method):
    average = Averager(comm, method=method)
    for step in range(10):
        assert are_exact(average, [noise(step), -(noise(step, 200) ** 2)]) == [False, True], step
        if step == 3:
            average.load_state_dict(average.state_dict())


def test_a_gradient_that_is_negative_only_at_first_is_compressed_from_call_8_on(comm):
    average = Averager(comm, method="quantized")
    for step in range(10):
        assert are_exact(average, [noise(step) - 10 * (step == 0)]) == [step < 7], step


@pytest.mark.parametrize("size", [1e-38, 1e37])
@pytest.mark.parametrize("is_steady", [False, True])
def test_extreme_float32_is_exact_from_call_1_on(comm, size, is_steady):
    average = Averager(comm, method="quantized")
    for step in range(18):
        given = size * noise(0 if is_steady else step)
        assert are_exact(average, [given.astype("f4")]) == [True], step


def test_sparse_squares_that_the_sample_misses_are_exact(comm):
    average = Averager(comm, method="quantized")
    for step in range(10):
        squares = np.zeros(40 * N)
        squares[np.random.default_rng([step, WORLD.rank]).integers(40 * N, size=40)] = 1
        found = are_exact(average, [squares * noise(step, 40 * N) ** 2])
    assert found == [True]


def test_a_gradient_with_rare_negative_entries_is_compressed(comm):
    average = Averager(comm, method="quantized")
    for step in range(16):
        gradient = noise(step) ** 2
        gradient[7 + step] = -gradient.sum()  # as behind a softmax
        average(gradient)
        assert average._method.sending.encoding == "changes"


def test_steady_squares_have_copies_until_noise_outvotes_them(comm):
    average = Averager(comm, method="quantized")
    for step in range(70):
        found = are_exact(average, [noise(step, 4 * N), 1 + 0.1 * noise(step, 40) ** 2])
        assert found == [False, step >= 64] or not step


@each_method
@pytest.mark.parametrize(("dtype", "size", "first"), [("f4", 1e37, 0), ("f8", 1e40, 66)])
def test_an_overflow_of_the_quantizer_ends_with_the_next_verdict(comm, method, dtype, size, first):
    average = Averager(comm, method=method)
    for step in range(first + 10):
        found = are_exact(average, [(noise(step) * (size if step >= first else 1)).astype(dtype)])
    assert found == [True]


def test_magnitudes_that_return_are_compressed_again(comm):
    average, forms = Averager(comm, method="quantized"), []
    for step in range(24):
        average(noise(step) * (1e-50 if step < 12 else 1))
        forms.append(average._method.sending.encoding)
    assert forms == ["changes"] * 7 + ["dense"] * 8 + ["changes"] * 9


@each_method
def test_it_resumes_bitwise_and_takes_a_further_array(comm, method):
    plain, resumed = (Averager(comm, method=method) for _ in range(2))
    for step in range(44):
        given = [noise(step), noise(step, 200) ** 2, noise(step, 50) if step > 20 else None]
        resumed.load_state_dict(resumed.state_dict())
        np.testing.assert_equal(means := resumed(given), plain(given))
        if step >= 7:
            np.testing.assert_allclose(means[1], WORLD.allreduce(given[1]) / WORLD.size)
