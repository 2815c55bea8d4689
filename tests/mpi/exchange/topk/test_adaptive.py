"""``method="topk"`` begins as the quantized method, and takes Top-k's steps only while they pay."""

import pickle
from contextlib import closing
from functools import cache
from itertools import groupby

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.averaging.state import flattened
from paropt_hpc.exchange.topk import sender
from paropt_hpc.exchange.topk.density_control import Tuning

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD = MPI.COMM_WORLD
SIZES = 4500, 300, 1001
LAYOUTS = sorted({tuple(range(WORLD.size)), (0, *[1] * (WORLD.size - 1))})
FIRST = 32  # steps before Top-k


@pytest.fixture(scope="module", params=LAYOUTS, ids=str)
def comm(request):
    with placed(WORLD, request.param[WORLD.rank]) as made:
        yield made


@pytest.fixture
def levels(monkeypatch):
    """Give new runs a closed loop whose lower level is this one."""

    def replace(*level):
        both = [level, level, level, level, (1.0, 8, 0.0)]
        tuning = {"gathering": both, "with_owners": both, "target": 1e9}
        monkeypatch.setattr(f"{Tuning.__module__}.Tuning", lambda **own: Tuning(**own or tuning))

    return replace


@cache
def drawn(*seed):
    return np.random.default_rng(seed).standard_normal(sum(SIZES))


def noise(step, rank=WORLD.rank):
    return np.roll(drawn(rank), 37 * step)


def steady(_, rank=WORLD.rank):
    return drawn(rank)


def mean_by(average, vector):
    return np.hstack(average(np.split(vector, np.cumsum(SIZES)[:-1])))


def form_of(average):
    return average._method.sending.encoding


def forms_in(average, vectors):
    """Return the forms of these steps, each with its number of steps."""
    forms = []
    for vector in vectors:
        mean_by(average, vector)
        forms.append(form_of(average))
    return [(form, len(list(run))) for form, run in groupby(forms)]


def exact(draw, step, size=WORLD.size):
    return np.mean([draw(step, rank) for rank in range(size)], axis=0)


@pytest.mark.parametrize(("draw", "steps"), [(noise, FIRST), (steady, 80)])
def test_it_has_the_bits_of_the_quantized_method_until_it_meets_noise(comm, draw, steps):
    top_k, quantized = (Averager(comm, method=name) for name in ("topk", "quantized"))
    for step in range(steps):
        np.testing.assert_array_equal(mean_by(top_k, draw(step)), mean_by(quantized, draw(step)))
    mean_by(top_k, draw(steps))
    assert form_of(top_k) == ("topk" if draw is noise else "changes")


def test_noise_stays_with_top_k_and_sends_far_less(comm, caplog):
    sent = []
    for name in "topk", "quantized":
        average = Averager(comm, method=name)
        forms_in(average, map(noise, range(64)))
        before = comm.traffic.bytes_sent
        assert forms_in(average, map(noise, range(64, 128))) == [(name, 64)]
        sent.append(WORLD.allreduce(comm.traffic.bytes_sent - before))
    assert sent[0] < 0.45 * sent[1]
    assert not caplog.messages


@pytest.mark.parametrize("has_owners", [False, True])
def test_the_end_of_noise_delivers_the_residual_and_brings_copies(comm, has_owners, monkeypatch):
    monkeypatch.setattr(sender, "MAX_GATHERING_NODES", 1 if has_owners else 4)
    average = Averager(comm, method="topk")
    forms_in(average, map(noise, range(FIRST)))
    owed = sum(exact(noise, i) - mean_by(average, noise(i)) for i in range(FIRST, 64))
    before = np.linalg.norm(owed)
    steps = iter(range(24))
    for _ in steps:
        owed += exact(steady, 0) - mean_by(average, steady(0))
        if form_of(average) != "topk":
            break
    assert np.linalg.norm(owed) < 0.05 * before
    for step in steps:  # its bytes may end the trial before the verdict on the noise does
        if form_of(average) == "quantized":
            mean_by(average, steady(step))
    assert form_of(average) == "changes"
    forms_in(average, map(steady, range(30)))
    np.testing.assert_allclose(mean_by(average, steady(0)), exact(steady, 0), atol=1e-12)


def test_it_tries_at_growing_intervals_while_it_would_send_more(comm, levels, caplog):
    levels(1.0, 8, 0.0)
    average = Averager(comm, method="topk")
    found = forms_in(average, map(noise, range(260)))
    assert found[1:6] == [
        ("topk", 7),
        ("quantized", 65),
        ("topk", 7),
        ("quantized", 129),
        ("topk", 7),
    ]
    assert "Top-k has saved too little" in str(average.report())
    assert not caplog.messages


@pytest.mark.ranks(2, only=True)
@pytest.mark.parametrize(("density", "last"), [(0.45, "topk"), (0.64, "quantized")])
def test_it_must_save_a_quarter_of_the_bytes(comm, levels, density, last):
    levels(density, 4, 0.05)  # 69 and 88 % of quantization's
    found = forms_in(Averager(comm, method="topk"), map(noise, range(100)))
    assert [form for form, _ in found[1:]] == list(dict.fromkeys(["topk", last]))


def test_noise_after_many_steady_steps_must_last_before_a_try(comm):
    average = Averager(comm, method="topk")
    forms_in(average, map(steady, range(160)))
    found = forms_in(average, map(noise, range(100)))
    assert [form for form, _ in found] == ["changes", "quantized", "topk"]
    assert found[1][1] >= 64


def changing(step):
    """Noise, then steady arrays; with a bad step in each phase, and in the last one of Top-k."""
    vector = (noise if step < 48 else steady)(step).copy()
    vector[5] = np.inf if step in (20, 41, 42, 66) and WORLD.rank == 0 else vector[5]
    return vector


@pytest.mark.parametrize("first", [0, pytest.param(1, marks=pytest.mark.medium)])
def test_it_resumes_bitwise_in_every_phase_and_keeps_its_keys(comm, first):
    def new():
        return Averager(comm, method="topk", like=np.split(noise(0), np.cumsum(SIZES)[:-1]))

    def shapes(state):
        return {keys: np.shape(one) for keys, one in flattened(state).items()}

    whole, resumed = new(), new()
    template = shapes(whole.state_dict())
    assert template == shapes(
        Averager(comm, method="topk", density=0.08, like=[*map(np.zeros, SIZES)]).state_dict()
    )
    forms = []
    for step in range(80):
        if step % 2 == first:
            state = pickle.loads(pickle.dumps(resumed.state_dict()))
            assert shapes(state) == template
            (resumed := new()).load_state_dict(state)
        found = mean_by(resumed, changing(step))
        np.testing.assert_array_equal(found, mean_by(whole, changing(step)))
        assert np.isfinite(found).all() == (step not in (20, 41, 42, 66))
        forms.append(form_of(whole))
    assert [form for form, _ in groupby(forms)] == ["changes", "topk", "changes"]


def test_a_bad_last_step_of_top_k_leaves_no_trace(comm, levels):
    levels(1.0, 8, 0.0)
    average = Averager(comm, method="topk")
    forms_in(average, map(noise, range(FIRST + 7)))
    assert np.isnan(mean_by(average, np.where(noise(0) > 3, np.nan, 1e6 * noise(0)))).any()
    assert form_of(average) == "quantized"
    for step in range(10):
        error = mean_by(average, noise(step)) - exact(noise, step)
        assert error.std() < 0.3 * exact(noise, step).std()


def test_the_state_of_a_fixed_density_continues_as_a_try(comm):
    fixed = Averager(comm, method="topk", density=0.08, warmup_steps=30)
    owed = sum(exact(noise, step) - mean_by(fixed, noise(step)) for step in range(40))
    average = Averager(comm, method="topk")
    average.load_state_dict(fixed.state_dict())
    left = owed + sum(exact(steady, step) - mean_by(average, steady(step)) for step in range(24))
    assert form_of(average) == "changes"
    assert np.linalg.norm(left) < 0.02 * np.linalg.norm(owed)


@pytest.mark.parametrize("steps", [5, FIRST + 20])
def test_an_array_that_appears_keeps_the_phase_and_what_is_owed(comm, steps):
    average = Averager(comm, method="topk")
    owed = 0
    for step in range(steps + 12):
        late = np.full(200, 3.0) if step >= steps else None
        given = noise(step) * (1 if step < steps else 1e-3)
        first, second, third = average([given[:4500], late, given[4500:]])
        if step >= (FIRST if steps > FIRST else 0):
            owed += exact(noise, step) * (1 if step < steps else 1e-3) - np.r_[first, third]
        if step == steps - 1:
            before, form = np.linalg.norm(owed), form_of(average)
        assert step != steps or form_of(average) == form
    assert np.linalg.norm(owed) < (0.5 if steps > FIRST else 1.01) * before
    assert second == pytest.approx(3, rel=0.5)


@pytest.mark.parametrize("steps", [5, FIRST + 20])
def test_what_is_owed_arrives_on_one_rank(comm, folder, steps):
    with closing(Checkpointer(folder, average := Averager(comm, method="topk"))) as checkpointer:
        errors = [exact(noise, step) - mean_by(average, noise(step)) for step in range(steps)]
        checkpointer.save()
    owed = sum(errors[FIRST if steps > FIRST else 0 :])
    if WORLD.rank == 0:
        with closing(
            Checkpointer(folder, alone := Averager(MPI.COMM_SELF, method="topk"))
        ) as saved:
            saved.restore(None)
        delivered = mean_by(alone, noise(0)) - noise(0)
        lost = 1e-5 if steps > FIRST else 0.15  # copies drop the error of a block that it dwarfs
        assert np.linalg.norm(delivered - owed) < lost * np.linalg.norm(owed)
        np.testing.assert_array_equal(mean_by(alone, noise(1)), noise(1))


@pytest.mark.mpi(min_size=3)
@pytest.mark.ranks(3)
def test_a_try_continues_on_fewer_ranks(comm, folder):
    with closing(Checkpointer(folder, average := Averager(comm, method="topk"))) as checkpointer:
        forms_in(average, map(noise, range(FIRST + 6)))
        checkpointer.save()
    part = WORLD.Split(0 if WORLD.rank < 2 else MPI.UNDEFINED)
    if part != MPI.COMM_NULL:
        with placed(part, part.rank) as fewer:
            with closing(Checkpointer(folder, average := Averager(fewer, method="topk"))) as saved:
                saved.restore(None)
            assert forms_in(average, map(noise, range(40))) == [("topk", 40)]
