"""The measurement of ``method="gossip"``: its warning, its switch, and what it leaves alone."""

import logging
import pickle
import time
from concurrent.futures import ThreadPoolExecutor

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager
from paropt_hpc.averaging.state import flattened
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.errors import CollectiveMismatch, DivergenceError, RankFailed
from paropt_hpc.gossip.deviations import sampled_places

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

WORLD, N = MPI.COMM_WORLD, 4500
UNMEASURED = {"mixing_momentum": 0.9}


@pytest.fixture(scope="module")
def comm():
    """From three ranks on, the first node has two."""
    with placed(WORLD, max(0, WORLD.rank - (WORLD.size > 2))) as made:
        yield made


def gossip_on(comm, **options):
    return Averager(comm, method="gossip", **options)


def noise(step, n=N):
    return np.random.default_rng([step, WORLD.rank]).standard_normal(n, "f4")


def overshooting(step, n=N):
    """Successive updates have a correlation of -0.3."""
    return noise(step + 1, n) - noise(step, n) / 3


def pulling(step, n=N):
    return noise(0, n) + 0.3 * noise(step + 1, n)


def walk(gossip, update, steps, x=0):
    for step in steps:
        x = gossip(x + update(step))
    return x


def warnings_in(caplog):
    return WORLD.allgather(caplog.text.count("data seem to differ"))


def once():
    return [1] + [0] * (WORLD.size - 1)


def measuring_steps(gossip, steps):
    """Return the steps after the first in which any rank takes part in an all-reduce."""
    x, found = gossip(noise(0)), set()
    for step in range(2, steps + 1):
        before = gossip.comm.traffic["allreduce"].bytes_sent
        x = gossip(x + noise(step))
        if sent := gossip.comm.traffic["allreduce"].bytes_sent - before:
            found.add(step if sent < 40_000 else -step)
    return sorted(set().union(*WORLD.allgather(found)))


@pytest.mark.parametrize(
    "options", [{}, {"overlap": True}, {"hierarchical": False}, {"topology": "star"}], ids=str
)
def test_only_the_powers_of_two_measure(comm, options):
    assert measuring_steps(gossip_on(comm, **options), 20) == [4, 8, 16]


@pytest.mark.parametrize(
    "options",
    [
        UNMEASURED,
        {"exact": True},
        {"topology": "exponential"},
        {"topology": "one-peer-exponential"},
        {"topology": topology.from_edges(WORLD.size, [(0, r) for r in range(1, WORLD.size)])},
        {"method": None, "topology": "mesh", "bits": 4, "hierarchical": True},
    ],
    ids=str,
)
def test_other_arguments_do_not_measure(comm, options):
    gossip = Averager(comm, **{"method": "gossip"} | options)
    assert not measuring_steps(gossip, 4)


@pytest.mark.parametrize("n", [N, 100])
def test_a_pull_gets_one_warning_in_step_64_and_changes_no_bit(comm, caplog, n):
    def update(step):
        return pulling(step, n)

    gossip = gossip_on(comm)
    x = walk(gossip, update, range(63))
    assert not any(warnings_in(caplog))
    x = walk(gossip, update, range(63, 64), x)
    assert warnings_in(caplog) == once()
    x = walk(gossip, update, range(64, 128), x)
    assert warnings_in(caplog) == once()
    np.testing.assert_array_equal(x, walk(gossip_on(comm, **UNMEASURED), update, range(128)))


def test_the_warning_names_the_remedies_and_what_silences_it(comm, caplog):
    walk(gossip_on(comm, overlap=True), pulling, range(64))
    text = WORLD.bcast(caplog.text)
    assert all(word in text for word in ("Adam", "reshuffle", "quantized", "exact=True", "fine"))
    assert "small fixed shards" in text
    with caplog.at_level(logging.ERROR, text.split("getLogger('")[1].split("'")[0]):
        caplog.handler.setLevel(logging.WARNING)
        walk(gossip_on(comm), pulling, range(64))
    assert warnings_in(caplog) == once()


def test_metrics_beside_the_weights_do_not_hide_the_pull(comm, caplog):
    gossip, x = gossip_on(comm), np.zeros(N, "f4")
    for step in range(64):
        x, _ = gossip([x + 0.01 * pulling(step), noise(step + 1000, 16)])
    assert warnings_in(caplog) == once()


def test_a_common_pool_gets_no_warning(comm, caplog):
    walk(gossip_on(comm), lambda step: 1 + noise(step), range(64))
    assert not caplog.text


def test_ranks_that_differ_only_within_their_node_get_no_warning(caplog):
    with placed(WORLD, WORLD.rank // 2) as comm:
        sign = (-1) ** comm.rank * (len(comm.node_ranks) - 1)
        walk(gossip_on(comm), lambda step: 9 * sign + noise(step), range(64))
    assert not caplog.text


@pytest.mark.parametrize("dtype", ["f4", "f2", ml_dtypes.bfloat16, "c8"])
def test_pure_consensus_gets_no_warning(comm, caplog, dtype):
    gossip, arrays = gossip_on(comm), [(9 + noise(0)).astype(dtype), noise(1, 50)]
    for _ in range(64):
        arrays = gossip(arrays)
    assert not caplog.text


def test_a_mean_that_the_loop_only_looks_at_is_no_update(comm, caplog):
    gossip, x = gossip_on(comm), 0
    for step in range(64):
        x = gossip(x + pulling(step))
        gossip.finish(x)
    assert not caplog.text


@pytest.mark.parametrize(
    ("options", "n", "switches"),
    [({}, N, True), ({"bits": 8}, N, True), ({"bits": 3}, N, False), ({}, 4000, False)],
    ids=str,
)
def test_overshoot_switches_after_step_4(comm, options, n, switches):
    def result(steps, **more):
        return walk(gossip_on(comm, **options, **more), lambda s: overshooting(s, n), range(steps))

    np.testing.assert_array_equal(result(4), result(4, **UNMEASURED))
    found, unswitched = result(7), result(7, **UNMEASURED)
    assert np.array_equal(found, unswitched) != switches
    np.testing.assert_allclose(comm.allreduce(found - unswitched, "mean"), 0, atol=1e-5)


def test_overlap_never_switches(comm):
    measuring, old = (gossip_on(comm, overlap=True) for _ in range(2))
    old._method.measures = False
    np.testing.assert_array_equal(*(walk(one, overshooting, range(7)) for one in (measuring, old)))


def test_the_default_rule_returns_when_the_overshoot_ends(comm):
    gossip, default = gossip_on(comm), gossip_on(comm, **UNMEASURED)
    x = walk(gossip, pulling, range(4), walk(gossip, overshooting, range(4)))
    default.load_state_dict(gossip.state_dict())
    np.testing.assert_array_equal(*(walk(one, pulling, range(4), x) for one in (gossip, default)))


def test_python_switches_like_the_native_step():
    def result(backend):
        with Communicator(WORLD, node_size=1, backend=backend) as comm:
            gossip = gossip_on(comm)
            return walk(gossip, overshooting, range(9), gossip(np.zeros(N, "f4")))

    np.testing.assert_array_equal(result("reference"), result(None))


def test_a_nan_stays_on_its_node_after_the_switch(comm):
    gossip = gossip_on(comm)
    x = walk(gossip, overshooting, range(5))
    if comm.rank == 0:
        x[:9] = np.nan
    x = walk(gossip, overshooting, range(5, 10), x)
    with pytest.raises(DivergenceError, match="rank 0 has NaN"):
        gossip.finish(x)
    assert np.isnan(x).sum() == 9 * (0 in comm.node_ranks)


def resumed(comm, gossip):
    new = gossip_on(comm)
    new.load_state_dict(pickle.loads(pickle.dumps(gossip.state_dict())))
    return new


def test_a_resume_at_any_step_keeps_the_bits(comm):
    def update(step):
        return overshooting(step) if step < 4 else pulling(step)

    gossip, x = gossip_on(comm), 0
    for step in range(11):
        x = (gossip := resumed(comm, gossip))(x + update(step))
    np.testing.assert_array_equal(x, walk(gossip_on(comm), update, range(11)))


def test_a_resumed_run_warns_in_time_and_only_once(comm, caplog):
    gossip, x = gossip_on(comm), 0
    for steps in range(40), range(40, 63), range(63, 64):
        x = walk(gossip := resumed(comm, gossip), pulling, steps, x)
    assert warnings_in(caplog) == once()
    walk(resumed(comm, gossip), pulling, range(64, 128), x)
    assert warnings_in(caplog) == once()


@pytest.mark.parametrize("node_size", [1, 99])
@pytest.mark.mpi(min_size=3)
def test_on_other_nodes_the_measurement_restarts(comm, node_size):
    with Communicator(WORLD, node_size=min(node_size, WORLD.size)) as other:
        walk(gossip := gossip_on(other), overshooting, range(7))
        assert measuring_steps(resumed(comm, gossip), 9) == [4, 8]


def test_an_array_may_arrive_amid_a_sample(comm):
    gossip, x = gossip_on(comm), noise(0)
    for step in range(12):
        x, late = gossip([x + overshooting(step), np.ones(9) if step > 6 else None])
    np.testing.assert_allclose(late, 1)


def test_the_state_has_the_same_keys_as_without_a_measurement(comm):
    states = []
    for gossip in gossip_on(comm), gossip_on(comm, **UNMEASURED):
        walk(gossip, overshooting, range(7))
        states.append(gossip.state_dict())
    assert flattened(states[0]).keys() == flattened(states[1]).keys()


@pytest.mark.parametrize("backend", [None, "reference"])
def test_another_thread_may_take_a_mean_during_a_measurement(backend):
    with Communicator(WORLD, backend=backend) as comm, ThreadPoolExecutor(1) as pool:
        gossip, average = gossip_on(comm, hierarchical=False), Averager(comm)
        assert walk(gossip, lambda _: 1.0, range(3)) == average(3.0) == 3
        if comm.rank == 0:
            pending = pool.submit(gossip, 1.0)
            time.sleep(0.05)
        assert average(100.0) == 100
        assert (pending.result() if comm.rank == 0 else gossip(1.0)) == 1


@pytest.mark.medium
@pytest.mark.parametrize("overlap", [False, True])
def test_unequal_numbers_of_steps_keep_their_error(overlap):
    comm = Communicator(WORLD, node_size=1, check=False)
    gossip = gossip_on(comm, overlap=overlap)
    with pytest.raises((CollectiveMismatch, RankFailed), match="equally many steps"):
        gossip.finish(walk(gossip, noise, range(3 + (2 * comm.rank < comm.size))))
    WORLD.Barrier()
    comm.abandon()


def test_a_report_has_the_bytes_of_ordinary_steps(comm):
    found = []
    for gossip in gossip_on(comm), gossip_on(comm, **UNMEASURED):
        walk(gossip, noise, range(20))
        found.append(gossip.report().link_bytes)
    assert found[0] == found[1] > 0


@pytest.mark.ranks(6)
@pytest.mark.mpi(min_size=4)
def test_plain_sgd_at_a_high_rate_converges_far_sooner():
    def loss(**options):
        gossip, rng = gossip_on(comm, **options), np.random.default_rng(comm.rank)
        errors = np.eye(200, 24, dtype="f4")
        for _ in range(60):
            x = rng.standard_normal((32, 200), "f4")
            errors = gossip(errors - 0.6 * x.T @ (x @ errors) / 32)
        return np.square(gossip.finish(errors)).sum()

    with Communicator(WORLD, node_size=1) as comm:
        assert loss() < loss(**UNMEASURED) / 30


def regression(gossip, rate, steps, x=None, *, dtype="f4", calls=1):
    """Least squares from zero, which one node can take at rates up to 0.28."""
    truth = np.eye(200, 24, dtype="f4")
    x = np.zeros_like(truth, dtype) if x is None else x
    with np.errstate(all="ignore"):
        for step in steps:
            batch = noise(step, 6400).reshape(32, 200)
            x = (x - rate(step) * batch.T @ (batch @ (x - truth)) / 32).astype(dtype)
            for _ in range(calls):
                x = gossip(x)
    return x


def divergences_in(caplog):
    return WORLD.allgather(caplog.text.count("gossip diverges"))


@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"bits": 2}], ids=str)
def test_divergence_gets_one_warning_that_names_its_causes(comm, caplog, options):
    x = regression(gossip_on(comm, **options), lambda _: 1.0, range(30))
    assert 100 < abs(x).max() < np.inf
    assert divergences_in(caplog) == once()
    text = WORLD.bcast(caplog.text)
    assert "learning rate" in text
    assert ("overlap" in text, "bits=2" in text) == ("overlap" in options, "bits" in options)


@pytest.mark.parametrize(("dtype", "rate"), [("f2", 30), ("f4", 1e30)])
def test_an_overflow_gets_one_warning(comm, caplog, dtype, rate):
    x = regression(gossip_on(comm), lambda _: rate, range(20), dtype=dtype)
    assert not np.isfinite(x).any()
    assert divergences_in(caplog) == once()


@pytest.mark.medium
@pytest.mark.parametrize("calls", [1, 2])
def test_divergence_between_two_measurements_gets_its_warning(comm, caplog, calls):
    gossip = gossip_on(comm)
    x = regression(gossip, lambda _: 0.1, range(65), calls=calls)
    assert not any(divergences_in(caplog))
    regression(gossip, lambda _: 1.0, range(65, 120), x, calls=calls)
    assert divergences_in(caplog) == once()


SCHEDULES = {
    "linear warm-up": lambda step: 0.2 * step / 130,
    "exponential warm-up": lambda step: 0.2 * min(1, 10 ** (step / 8 - 8)),
    "restart": lambda step: 0.1 + 0.1 * np.cos(np.pi * (step % 65) / 65),
    "overshoot": lambda step: 0.3,
}


@pytest.mark.medium
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("overlap", [False, True])
def test_healthy_schedules_get_no_warning(comm, caplog, schedule, overlap):
    scale = 0.7 if overlap else 1
    x = regression(
        gossip_on(comm, overlap=overlap), lambda s: scale * SCHEDULES[schedule](s), range(130)
    )
    assert np.linalg.norm(x - np.eye(200, 24)) < 0.1
    assert not caplog.text


def test_metrics_and_masks_are_no_divergence(comm, caplog):
    gossip, x = gossip_on(comm), noise(0, 900)
    for step in range(20):
        x, *_ = gossip([x, np.full(16, np.inf if step > 3 else 1, "f4"), np.full(99, np.nan, "f4")])
    assert not any(divergences_in(caplog))


@pytest.mark.parametrize("n", [N, 900])
@pytest.mark.parametrize("overlap", [False, True])
def test_a_late_mask_is_no_divergence(comm, caplog, n, overlap):
    gossip, x = gossip_on(comm, overlap=overlap), noise(0, n)
    for step in range(34):
        x[: 300 * (step > 9)] = -np.inf
        x = gossip(x)
    gossip.finish(x)
    assert not any(divergences_in(caplog))


@pytest.mark.parametrize(("n", "steps"), [(N, 33), (3000, 33), (N, 28)])
def test_an_overflow_outside_the_sample_gets_one_warning(comm, caplog, n, steps):
    unstable = np.setdiff1d(np.arange(n), sampled_places(n + 1))[-7:]
    gossip, x = gossip_on(comm), np.ones(n, "f4")
    for step in range(steps):
        with np.errstate(all="ignore"):
            x[unstable] -= 100 * x[unstable]
        x, _ = gossip([x, np.full(1, np.nan if step else 1, "f4")])
        if step == 16:
            gossip = resumed(comm, gossip)
            assert not any(divergences_in(caplog))
    assert divergences_in(caplog)[0] == (steps > 32)
    assert np.isnan(gossip.finish([x, np.ones(1, "f4")])[0]).sum() == 7
    assert divergences_in(caplog) == once()


def test_sign_descent_around_zero_may_warm_up(comm, caplog):
    gossip, x = gossip_on(comm), np.zeros(N, "f4")
    for step in range(130):
        x = gossip(x - 5e-5 * (step + 1) * np.sign(x + 1e-6 * noise(step)))
    assert not any(divergences_in(caplog))


def test_resumes_neither_delay_nor_repeat_the_warning_of_divergence(comm, caplog):
    def counts(renewed):
        gossip, x, found = gossip_on(comm), None, []
        caplog.clear()
        for step in range(24):
            x = regression(gossip := renewed(gossip), lambda _: 1.0, [step], x)
            found.append(divergences_in(caplog)[0])
        return found

    expected = counts(lambda gossip: gossip)
    assert (expected[0], expected[-1]) == (0, 1)
    assert counts(lambda gossip: resumed(comm, gossip)) == expected
