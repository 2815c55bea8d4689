"""``Averager(comm, method=...)``: its arguments, its states, and arrays in unlike units."""

import numpy as np
import pytest
from mpi4py import MPI
from whole_step import step_of

from paropt_hpc import Averager
from paropt_hpc.averaging.state import options_of
from paropt_hpc.averaging.tracked_gossip_step import TRACKED
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.topk import sender as _bounded

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

WORLD, SIZES = MPI.COMM_WORLD, (5000, 40, 0, 1, 3003)
MESH = {"topology": "mesh", "bits": 4, "hierarchical": True, "mixing_momentum": 0.7}


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1 + (WORLD.size > 2)) as made:
        yield made


def arrays(step, dtype="f4", units=(1, 1e-5, 1, 1e3, 1e-5)):
    rng = np.random.default_rng([step, WORLD.rank])
    return [(u * rng.normal(1, 1, n)).astype(dtype) for n, u in zip(SIZES, units, strict=True)]


def assert_same(found, expected):
    np.testing.assert_array_equal(np.hstack(found), np.hstack(expected))


@pytest.mark.parametrize(
    "given",
    [{}, {"topology": "ring", "bits": 8, "overlap": True}, {"hierarchical": False}],
)
def test_given_arguments_override_the_settings_of_gossip(comm, given):
    settings = MESH | given
    named, spelled = Averager(comm, method="gossip", **given), Averager(comm, **settings)
    assert options_of(named.state_dict()) == options_of(spelled.state_dict()) + TRACKED
    assert named.report().options == {"method": "gossip"} | given


def test_a_matrix_of_ranks_gossips_by_ranks(comm):
    matrix = np.full((comm.size, comm.size), 1 / comm.size)
    gossip = Averager(comm, method="gossip", topology=matrix, mixing_momentum=0)
    x = np.zeros(3)
    for _ in range(30):
        x = gossip(x - gossip.gradients(x - 2.0 * comm.rank, at=x) / 4)
    assert x == pytest.approx([comm.size - 1] * 3, abs=0.1)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"method": "top-k"}, "method must be 'topk', .* got 'top-k'"),
        ({"method": ["topk"]}, "method must be"),
        ({"method": "topk", "topology": "ring"}, "takes no topology"),
        ({"method": "topk", "bits": 1}, "bits must be 2, 4 or 8"),
        ({"method": "quantized", "density": 0.1}, "takes no density; .* method='topk'"),
        ({"method": "quantized", "exact": True}, "takes no exact"),
        ({"method": "gossip", "warmup_steps": 0}, "takes no warmup_steps"),
        ({"topology": "exponential", "exact": True}, "exact needs fixed"),
        ({"method": "quantized" if WORLD.rank else "topk"}, "same options"),
    ],
)
def test_bad_arguments_are_refused(comm, options, text):
    with pytest.raises(ConfigError, match=text):
        Averager(comm, **options)


@pytest.mark.parametrize("method", ["topk", "quantized", "gossip"])
def test_a_single_node_gets_the_exact_mean(method):
    assert_same(step_of(Averager(WORLD, method=method), arrays(0)), Averager(WORLD)(arrays(0)))


@pytest.mark.parametrize(
    ("method", "other"),
    [
        ("topk", {"method": "topk", "density": 0.1}),
        ("topk", {"density": 0.08, "bits": 2, "hierarchical": True}),
        ("quantized", {"bits": 4}),
    ],
)
def test_a_state_resumes_bitwise_and_records_the_settings(comm, method, other):
    first, second = Averager(comm, method=method), Averager(comm, method=method, like=arrays(0))
    for step in range(3):
        first(arrays(step))
    second.load_state_dict(first.state_dict())
    for step in range(3, 6):
        assert_same(second(given := arrays(step), out=given), first(arrays(step)))
    with Communicator(WORLD) as own, pytest.raises(ConfigError, match="was saved with"):
        Averager(own, **other).load_state_dict(first.state_dict())


@pytest.mark.parametrize("bits", [2, 4])
@pytest.mark.parametrize("dtype", ["f4", "f8", "c8"])
def test_quantized_arrays_get_what_padded_ones_would(comm, bits, dtype):
    named, plain = Averager(comm, method="quantized", bits=bits), Averager(comm, bits=bits)
    block = 32 * bits // (1 + (dtype == "c8"))
    for step in range(3):
        given = arrays(step, dtype)
        given[3][:] = 0  # as the quantizer sees an array that is averaged exactly
        padded = plain([*(np.pad(one, (0, -one.size % block)) for one in given[:-1]), given[-1]])
        if step:  # views of one vector
            given = np.split(np.hstack(given), np.cumsum(SIZES)[:-1])
        assert_same(named(given), [one[:n] for one, n in zip(padded, SIZES, strict=True)])


@pytest.mark.medium
@pytest.mark.parametrize("method", ["topk", "topk with owners", "quantized"])
@pytest.mark.parametrize("event", ["none", "waking", "appearing", "overflow", "one rank"])
def test_arrays_in_any_unit_arrive(comm, method, event, monkeypatch):
    if "owners" in method:
        monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", 1)
    average, arrived, exact = Averager(comm, method=method.split()[0]), 0, 0
    for step in range(130):
        given = arrays(step)
        if (event == "waking" and step < 40) or (event == "one rank" and comm.rank):
            given[-1] *= 0
        if event == "appearing" and step < 40:
            given[-1] = None
        if event == "overflow" and step in (35, 38):
            given[0][0], given[-1][:] = np.inf, 1e15
        mean = average(given)
        if step >= 40:
            arrived, exact = arrived + np.hstack(mean), exact + np.hstack(given)
    ratios = arrived / comm.allreduce(exact, "mean")
    for part in ratios[:5000], ratios[5000:5040], ratios[5041:]:
        assert abs(part - 1).mean() < 0.2
        assert abs(part - 1).max() < 0.8


def test_top_k_finds_the_units_within_one_vector(comm):
    average, units = Averager(comm, method="topk", warmup_steps=0), np.repeat([1, 1e-8], 4096)
    rng = np.random.default_rng(comm.rank)
    arrived = sum(average(units * rng.normal(1, 1, units.size)) for _ in range(100)) / units
    assert abs(arrived[-3000:] / 100 - 1).mean() < 0.2


@pytest.mark.medium
@pytest.mark.parametrize(("rate", "distance"), [(0.1, 1e4), (0.18, 1)])
def test_top_k_converges_from_a_distant_start_and_at_a_high_rate(comm, rate, distance):
    average, rng = Averager(comm, method="topk"), np.random.default_rng(comm.rank)
    w = np.random.default_rng(9).normal(size=8192) * np.repeat([distance, 1, 1, 1], 2048)
    for _ in range(300):
        w -= rate * average(rng.normal(w, 0.1))
    assert w[:2048].std() < 0.06
