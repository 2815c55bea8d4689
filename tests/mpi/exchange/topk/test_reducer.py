"""Top-k with quantized values: the scheme "bounded", by ranks and by nodes."""

import math
import sys
import traceback

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import _native
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.compress import TopK
from paropt_hpc.compress.scaled_topk import ScaledTopK
from paropt_hpc.errors import CollectiveTimeout, ConfigError
from paropt_hpc.exchange import Sparse
from paropt_hpc.exchange.topk import sender as _bounded
from paropt_hpc.exchange.topk.density_control import Tuning
from paropt_hpc.exchange.topk.sparse_exchange import SparseConfig
from paropt_hpc.train import SGD, Averager, Config, LocalSGD, train

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.ranks(2, 3, gate=(4,)),
    pytest.mark.sanitized,
]

WORLD, N = MPI.COMM_WORLD, 70_001
NODE_SIZES = [1, *range(2, min(4, WORLD.size))]


@pytest.fixture(params=["gathering", "owners"])
def scheme(request, monkeypatch):
    """Let few nodes take the scheme of many."""
    if request.param == "owners":
        monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", 1)
    return request.param


@pytest.fixture(scope="module", params=NODE_SIZES, ids=lambda n: f"nodes of {n}")
def comm(request):
    with Communicator(WORLD, node_size=request.param) as made:
        yield made


def gradient(step, dtype=np.float32, n=N, rank=WORLD.rank):
    return np.random.default_rng([step, rank]).laplace(size=n).astype(dtype)


def closed_loop(**options):
    """Return a compressor whose level changes in nearly every step."""
    top_k = ScaledTopK(**options)
    top_k.constants = Tuning(pace=1.5, max_move=2.0)._asdict()
    return top_k


def started(comm, dtype=np.float32, n=N, *, native=True, kind=TopK, **options):
    top_k = kind(**{"density": 0.04, "bits": 2, "warmup_steps": 2} | options)
    exchange = Sparse(comm, top_k, hierarchical=True)
    exchange.shapes = [(1,), (7, 100), (33,), (n - 1734,), (1000,)]
    exchange.start(n, np.dtype(dtype))
    if not native:
        exchange._bounded_mean._plan, exchange._bounded_mean._sums_natively = None, False
    return exchange


def mean_by(exchange, vector):
    exchange.finish(out := vector.copy())
    return out


def assert_same_bits(found, expected):
    np.testing.assert_array_equal(found.view(np.uint8), expected.view(np.uint8))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(("density", "bits"), [(0.04, 2), (0.3, 4), (1.0, 8), (1e-6, 2)])
@pytest.mark.defaults(density=0.04, bits=2)
def test_the_native_step_equals_the_reference(comm, scheme, dtype, density, bits):
    both = [started(comm, dtype, native=one, density=density, bits=bits) for one in (True, False)]
    for step in range(4):
        given = gradient(step, dtype)
        given[: N // 2] *= step > 0
        native, reference = (mean_by(one, given) for one in both)
        assert_same_bits(native, reference)
        assert_same_bits(*(one.compressor.residual for one in both))
        assert_same_bits(native, WORLD.bcast(native))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("density", [0.02, 0.2, 0.29, 0.8, 1.0])
def test_lists_and_masks_of_every_instruction_set_equal_the_reference(comm, dtype, density):
    n, own = 20_011, _native.isa()
    options = {"kind": ScaledTopK, "density": density, "warmup_steps": 0}

    def results(*, native):
        exchange = started(comm, dtype, n, native=native, **options)
        means = [mean_by(exchange, gradient(step, dtype, n)) for step in range(2)]
        totals = exchange._bounded_mean.sender.totals  # with the bytes, and so the codec
        return [one.tobytes() for one in (*means, exchange.compressor.residual, totals)]

    expected = results(native=False)
    try:
        for isa in _native.isas():
            _native.set_isa(isa)
            assert results(native=True) == expected, isa
    finally:
        _native.set_isa(own)


@pytest.fixture
def unlike_ranks():
    """Give the ranks other instruction sets and threads, also for short vectors."""
    isa, threads, grain = _native.isa(), _native.openmp_threads(), _native.entries_per_thread()
    _native.set_isa("baseline" if WORLD.rank % 3 == 1 else isa)
    _native.set_openmp_threads(3 - WORLD.rank % 3)
    _native.set_entries_per_thread(1024)
    yield
    _native.set_isa(isa)
    _native.set_openmp_threads(threads)
    _native.set_entries_per_thread(grain)


def awkward(rng, dtype, n):
    """Return a gradient whose parts have ties, zeros, drifts, extreme units or NaN."""
    given, huge = rng.laplace(size=n), np.finfo(dtype).maxexp - 30
    for part in np.split(given, np.sort(rng.integers(n, size=rng.integers(4)))):
        factors = [0, 1, 1, 1e-5, 2.0**huge, 2.0**-huge, rng.random(part.size) < 0.001]
        factors += [np.linspace(0, 9, part.size), np.where(part > 7, np.nan, 1), 1 / abs(part)]
        part[:] = part * factors[rng.integers(len(factors))]
    return given.astype(dtype)


@pytest.mark.parametrize("kind", [TopK, ScaledTopK, closed_loop])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.medium) for seed in range(1, 15))]
)
def test_it_equals_the_reference_on_awkward_gradients(comm, scheme, kind, seed, request):
    if seed > 1:
        request.getfixturevalue("unlike_ranks")
    shared, own = np.random.default_rng(seed), np.random.default_rng([seed, comm.rank])
    dtype, n = ["f4", "f8"][seed % 2], int(4096 * 40 ** shared.random())
    options = {"density": [0.08, 0.08, 0.3, 1, 1e-6, 0.003, 0.15][seed % 7], "bits": 2 << seed % 3}
    both = [started(comm, dtype, n, native=one, kind=kind, **options) for one in (True, False)]
    for step in range(6):
        given = awkward(own, dtype, n) if step > 2 or seed % 4 else gradient(step, dtype, n)
        np.testing.assert_array_equal(*(mean_by(one, given) for one in both))
        np.testing.assert_equal(*(one.state_dict() for one in both))
        assert both[0].compressor.nonfinite == both[1].compressor.nonfinite


@pytest.mark.parametrize("kind", [TopK, ScaledTopK])
@pytest.mark.parametrize(
    ("dtype", "size"), [("f4", 1), ("f4", 1e30), ("f8", 1), ("f8", 1e-200), ("f8", 1e200)]
)
def test_nothing_is_lost_and_the_residual_stays_small(comm, scheme, dtype, size, kind):
    exchange, given = started(comm, dtype, 5000, kind=kind), gradient(0, dtype, 5000) * size
    arrived = sum(mean_by(exchange, given).astype("f8") for _ in range(150)) / size
    exact = 150 * WORLD.allreduce(given.astype("f8") / size) / comm.size
    owed = np.zeros(5000)
    start = exchange.state_dict().get("share", {}).get("start", 0)
    owed[start:][: exchange.compressor.residual.size] = exchange.compressor.residual / size
    np.testing.assert_allclose(arrived + WORLD.allreduce(owed) / comm.size, exact, atol=0.01)
    assert np.linalg.norm(arrived - exact) < 0.1 * np.linalg.norm(exact)


def test_entries_without_a_gradient_stay_zero(comm, scheme):
    exchange, used = started(comm), np.arange(N) % 1000 == 0
    for step in range(4):
        mean = mean_by(exchange, gradient(step) * used)
        assert mean[used].any()
        assert not mean[~used].any()


@pytest.mark.parametrize("other", ["allgather", "split", "reselect"])
def test_they_stay_zero_with_the_other_schemes_too(comm, other):
    exchange = SparseConfig(scheme=other).build(comm, TopK(0.04, bits=2))
    exchange.start(n := 5000, np.dtype(np.float32))
    used = np.arange(n) % (100 + comm.rank) == 0
    anywhere = comm.allreduce(used.astype(np.float32)) > 0
    assert not mean_by(exchange, np.zeros(n, np.float32)).any()
    for step in range(3):
        mean = mean_by(exchange, gradient(step, n=n) * used)
        assert mean[anywhere].any()
        assert not mean[~anywhere].any()


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("spoiled", [slice(5, 6), slice(None)])
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_spoiled_gradient_shows_on_all_ranks_in_one_step(comm, scheme, native, spoiled, value):
    exchange, given = started(comm, native=native, warmup_steps=0), gradient(0)
    if comm.rank == comm.size - 1:
        given[spoiled] = value
    assert not np.isfinite(mean_by(exchange, given)).all()
    assert np.isfinite(mean_by(exchange, gradient(1))).all()


@pytest.mark.parametrize("bits", [2, 4])
@pytest.mark.parametrize("saved_after", [1, 4])
def test_it_resumes_bitwise_also_in_the_warm_up(comm, scheme, bits, saved_after):
    options = {"density": 0.04, "bits": bits, "warmup_steps": 3, "hierarchical": True}
    first, second = Averager(comm, **options), Averager(comm, **options)
    for step in range(saved_after):
        first(gradient(step))
    second.load_state_dict(first.state_dict())
    for step in range(saved_after, 6):
        assert_same_bits(second(gradient(step)), first(gradient(step)))


def test_lists_in_place_and_out_give_the_bits_of_new_results(comm, scheme):
    three = [Averager(comm, density=0.04, bits=2, hierarchical=True) for _ in range(3)]
    for step in range(3):
        given, out = gradient(step), np.empty(N, np.float32)
        views, targets = (np.split(one, [7, 7, 30_000]) for one in (given, out))
        pieces = [one.copy() for one in views]
        expected = np.concatenate(three[0](views))
        three[1](pieces, out=pieces)
        three[2](views, out=targets)
        assert_same_bits(np.concatenate(pieces), expected)
        assert_same_bits(out, expected)
        assert_same_bits(given, gradient(step))


@pytest.mark.parametrize("dtype", [np.float16, np.float64, np.complex64, np.complex128])
@pytest.mark.parametrize("n", [100, 5000])
def test_it_takes_the_dtypes_of_plain_top_k(comm, dtype, n):
    average = Averager(comm, density=1, bits=8, hierarchical=True)
    mean = average(gradient(0, dtype, n))
    exact = np.mean([gradient(0, dtype, n, rank) for rank in range(comm.size)], axis=0)
    assert mean.dtype == dtype
    np.testing.assert_allclose(mean, exact, atol=0.1)


def test_a_message_has_a_hundredth_of_the_bytes():
    with Communicator(WORLD) as comm:
        exchange = Sparse(comm, TopK(0.04, bits=2, warmup_steps=0))
        exchange.start(N, np.dtype(np.float32))
        exchange.finish(gradient(0))
        before = comm.traffic.bytes_sent
        exchange.finish(gradient(1))
        bits = 8 * (comm.traffic.bytes_sent - before) / N
    assert bits == pytest.approx(_bounded.link_bits(0.04, 2, [1] * WORLD.size)[1], rel=0.06)
    assert bits < 0.0106 * 32 * (WORLD.size - 1)


@pytest.mark.parametrize("native", [True, False])
def test_the_entries_sent_follow_the_warm_up_and_triple_with_owners(comm, scheme, native):
    exchange = started(comm, n=(n := 8192), native=native, warmup_steps=None)
    given = gradient(0, n=n) * (comm.rank == 0)  # so that the mean has the entries of one sender
    sent = [np.count_nonzero(mean_by(exchange, given)) / n for _ in range(31)]
    expected = [0.9, 0.19, 0.04]
    if comm.shape.nodes > (1 if scheme == "owners" else 4):
        expected = [1, 0.57, 0.12]
    assert sent[::15] == pytest.approx(expected, rel=0.03)


@pytest.mark.skipif(WORLD.size > 4, reason="expected: there are owners with more ranks")
def test_few_ranks_get_what_the_compressor_alone_would_give(comm):
    parts = TopK(0.04, values="two_bit", overshoot=1.5)
    both = Sparse(comm, TopK(0.04, bits=2, warmup_steps=0)), Sparse(comm, parts, "allgather")
    for one in both:
        one.start(N, np.dtype(np.float32))
    for step in range(3):
        found, expected = (mean_by(one, gradient(step)) for one in both)
        assert np.count_nonzero(found) <= comm.size * math.ceil(0.04 * N)
        np.testing.assert_allclose(found, expected, atol=1e-6)


def is_waiting(frame):
    """A rank that waits looks for failed ones, and on a busy machine does so in every step."""
    return any(one.f_code is Transport.look.__code__ for one, _ in traceback.walk_stack(frame))


def test_a_step_takes_few_calls_of_python(comm):
    if comm.transport.checks:
        return
    average, given = Averager(comm, density=0.04, bits=2, hierarchical=True), gradient(0)

    def calls_of_a_step():
        calls = []

        def note(frame, event, _):
            if event == "call" and not is_waiting(frame):
                calls.append(frame.f_code.co_name)

        sys.setprofile(note)
        try:
            average(given)
        finally:
            sys.setprofile(None)
        return calls

    average(given)
    fewest = min((calls_of_a_step() for _ in range(8)), key=len)
    assert len(fewest) <= 40, fewest


def test_ranks_with_different_lengths_all_raise(scheme):
    with Communicator(WORLD, node_size=1, check=False) as comm:
        n = N + (comm.rank == 0)
        with pytest.raises(ValueError, match="same length and dtype"):
            mean_by(started(comm, n=n), gradient(0, n=n))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"density": 0.04, "bits": 1}, "bits must be 2, 4 or 8, got 1"),
        ({"density": 0.04, "bits": 2, "warmup_steps": -1}, "warmup_steps must be"),
        ({"density": 0.04, "bits": 2, "warmup_steps": 1.5}, "warmup_steps must be"),
        ({"bits": 2, "warmup_steps": 10}, "warmup_steps=10 is for Top-k"),
        ({"density": 0.04, "bits": 2, "topology": "ring"}, "exclude each other"),
        ({"density": 0.04, "bits": 2, "warmup_steps": WORLD.rank}, "same options"),
    ],
)
def test_bad_options_are_refused(options, text):
    with pytest.raises(ConfigError, match=text):
        Averager(WORLD, **options)


def test_the_scheme_refuses_plain_values():
    with pytest.raises(ConfigError, match="needs a TopK with bits"):
        Sparse(WORLD, TopK(0.04), "bounded")


@pytest.mark.medium
@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("check", [False, True])
def test_all_ranks_name_the_one_that_is_missing(scheme, check, report_faults):
    comm, faults = Communicator(WORLD, node_size=2, check=check), []
    exchange, last = started(comm), WORLD.size - 1
    mean_by(exchange, gradient(0))
    comm.timeout = 1
    if WORLD.rank != last:
        with pytest.raises(CollectiveTimeout) as caught:
            mean_by(exchange, gradient(1))
        # The check is a flat collective. If the other node times out first in it, all ranks get
        # that node's message, and it knows only whom it waits for.
        names = [f"missing: rank {last} ", *check * [f"this node waits for rank {last - 1},"]]
        if not any(name in str(caught.value) for name in names):
            faults.append(str(caught.value))
    report_faults(faults)
    comm.abandon()


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:the communication time")
@pytest.mark.parametrize("strategy", ["allreduce", "localsgd"])
def test_one_setting_trains_with_scales_and_resumes_on_any_ranks(comm, folder, strategy):
    def run(ranks, epochs, name="resumed"):
        values = {
            "model": {"hidden": [256]},
            "train": {"epochs": epochs, "batch": 128, "lr": 0.05, "schedule": "constant"},
            "strategy": {"name": strategy},
            "compress": {"method": "scaled-topk"},
            "run": {"dir": str(folder / name), "resume": name == "resumed" and epochs > 1},
        }
        return train(Config.model_validate(values), ranks)

    whole, _ = run(comm, 2, "whole"), run(comm, 1)
    assert whole.bytes_sent_per_rank < whole.steps * whole.parameters * 1.5
    assert run(comm, 2).final_loss == whole.final_loss
    with comm.split(int(comm.rank == 0)) as fewer:
        if comm.rank > 0:
            assert run(fewer, 4).final_loss < whole.final_loss


def test_local_sgd_anticipates_only_a_residual_of_its_own(comm):
    exchange = SparseConfig(hierarchical=True).build(comm, TopK(0.04, bits=2))
    strategy, params = LocalSGD(comm, SGD(0.1), period=1, exchange=exchange), np.zeros(N, "f4")
    strategy.start(params)
    strategy.step(params, gradient(0))
    assert bool(strategy._outer.anticipated) == (exchange.residual is not None)


def test_a_caller_may_change_the_compressor_between_steps(comm):
    changed = started(comm, density=0.04, warmup_steps=0)
    mean_by(changed, gradient(0))
    top_k = changed.compressor
    assert top_k.steps == 1
    top_k.density, top_k.steps, top_k.residual = 0.05, 0, np.zeros_like(top_k.residual)
    new = started(comm, density=0.05, warmup_steps=0)
    assert_same_bits(mean_by(changed, gradient(1)), mean_by(new, gradient(1)))
    assert_same_bits(top_k.residual, new.compressor.residual)
