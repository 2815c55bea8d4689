"""``method="topk"`` sets its own density and bits, and reports them."""

import json
import re

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.topk import sender as _bounded

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

WORLD, N = MPI.COMM_WORLD, 20_000
BOTH_SCHEMES = pytest.mark.usefixtures("scheme")


@pytest.fixture(scope="module")
def comm():
    with Communicator(WORLD, node_size=1) as made:
        yield made


@pytest.fixture(params=["gathering", "owners"])
def scheme(request, monkeypatch):
    if request.param == "owners":
        monkeypatch.setattr(_bounded, "MAX_GATHERING_NODES", 1)


def noise(step):
    return np.random.default_rng([step, WORLD.rank]).standard_normal(N, "f4")


def notes_of(state):
    return json.loads(state["options"].split("\n")[1])


def heights(average):
    return np.array(notes_of(average.state_dict())["levels"])[:, 0]


def after_noise(comm, steps=60, **options):
    average = Averager(comm, method="topk", **options)
    for step in range(steps):
        average(noise(step))
    return average


def sent_by(report):
    found = re.search(r"density of (\S+) with (\S+)-bit values, or (\S+) bits", str(report))
    return [float(one) for one in found.groups()]


# On four nodes the higher density would save too little, and quantization would take over.
PLAIN = pytest.param({}, marks=pytest.mark.ranks(2, 3, only=True))


@pytest.mark.parametrize("given", [{"density": 0.08}, {"bits": 2}, {"warmup_steps": 30}, PLAIN])
def test_only_the_plain_method_follows_a_gradient_that_lasts(comm, given):
    average = Averager(comm, method="topk", **given)
    average.load_state_dict(after_noise(comm).state_dict())
    average(noise(0))
    average.report()
    for step in range(20):
        average(0.2 * noise(0) + noise(1 + step))
    density, bits, _ = sent_by(average.report())
    lowest = 0.3 if comm.size > _bounded.MAX_GATHERING_NODES else 0.08
    assert (density, bits) == (lowest, 2) if given else density > lowest + 0.05


@BOTH_SCHEMES
def test_the_report_shows_what_was_really_sent(comm):
    average = after_noise(comm)
    average.report()
    before = comm.traffic.bytes_sent
    for step in range(60, 100):
        average(noise(step))
    has_owners = comm.size > _bounded.MAX_GATHERING_NODES
    entries = 40 * N * (comm.size - 1) * (2 / comm.size if has_owners else 1)
    counted = 8 * (comm.traffic.bytes_sent - before) / entries
    expected = [0.3 if has_owners else 0.08, 2, counted]
    assert sent_by(average.report()) == pytest.approx(expected, rel=0.06)


@BOTH_SCHEMES
def test_the_cap_counts_the_bytes_to_every_receiver(comm, monkeypatch):
    average = after_noise(comm, 40)
    counted = []
    end_step = _bounded.Sender.end_step

    def counting(sender, rules):
        end_step(sender, rules)
        counted.append(sender.last_bytes)

    monkeypatch.setattr(_bounded.Sender, "end_step", counting)
    before = comm.traffic.bytes_sent
    for step in range(40, 48):
        average(noise(step))
    assert sum(counted) == pytest.approx(comm.traffic.bytes_sent - before, rel=0.06)


def test_zeros_do_not_count_as_sent(comm):
    average = Averager(comm, method="topk")
    for step in range(50):
        average(noise(step) * (np.arange(N) % 100 == 0))
    assert sent_by(average.report())[0] == 0.01


@BOTH_SCHEMES
def test_a_noisy_array_hides_no_lag_of_another(comm):
    def error(method, steps):
        rng, average = np.random.default_rng(comm.rank), Averager(comm, method=method)
        params = [np.zeros((100, 60)), np.zeros((100, 20))]
        for _ in range(steps):
            x = rng.normal(size=(16, 100))
            pairs = zip(params, (x[:, :60], rng.normal(size=(16, 20))), strict=True)
            means = average([x.T @ (x @ w - y) / 16 for w, y in pairs])
            params = [w - 0.2 * mean for w, mean in zip(params, means, strict=True)]
        return np.linalg.norm(params[0] - np.eye(100, 60))

    assert error("topk", 110) < error(None, 90)


@pytest.mark.ranks(2, only=True)  # on more, the residuals that reach an owner can raise its level
@BOTH_SCHEMES
def test_zero_gradients_do_not_raise_the_levels(comm):
    average = after_noise(comm)
    before = heights(average)
    for _ in range(40):
        average(np.zeros(N, "f4"))
        assert (heights(average) <= before).all()


@BOTH_SCHEMES
def test_steps_that_are_rolled_back_leave_the_levels_alone(comm):
    average, bad = after_noise(comm), noise(0)
    bad[0] = np.inf
    for gradient in bad, noise(1), noise(0):
        average(gradient)
    before = notes_of(average.state_dict())["levels"]
    for _ in range(4):
        average(bad)
    assert notes_of(average.state_dict())["levels"] == before


@BOTH_SCHEMES
def test_it_resumes_bitwise_while_the_levels_move(comm):
    first, second = after_noise(comm, 36), Averager(comm, method="topk", like=noise(0))
    for _ in range(3):
        first(noise(0))
    second.load_state_dict(first.state_dict())
    before = heights(first)
    for _ in range(8):
        np.testing.assert_array_equal(second(noise(0)), first(noise(0)))
    assert heights(first).tolist() == heights(second).tolist() != before.tolist()


@BOTH_SCHEMES
@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("given", [{}, {"density": 0.08}])
def test_it_learns_from_gradients_of_any_size_side_by_side(comm, dtype, given):
    average, rng = Averager(comm, method="topk", **given), np.random.default_rng(comm.rank)
    units = np.array([1e30, 1e-30, 1e19, 1e-25, 1, 1e-20])[:, None]
    errors = np.random.default_rng(99).normal(size=(len(units), 900))
    for step in range(120):
        gradients = (units * rng.normal(errors, 0.1)).astype(dtype)
        gradients[1] *= step % 10 > 0  # a pause must not give it the scale of the others
        errors -= 0.04 * np.array(average(list(gradients))) / units
    assert errors.std(axis=1).max() < 0.05
