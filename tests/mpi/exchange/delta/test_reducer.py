"""``method="quantized"`` with and without copies, on nodes of one rank and on unequal ones."""

import logging
import tracemalloc
from contextlib import closing
from functools import cache

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.averaging import methods
from paropt_hpc.averaging.state import flattened
from paropt_hpc.errors import ConfigError
from paropt_hpc.exchange.delta.thresholds import Thresholds

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD = MPI.COMM_WORLD
SIZES = 4500, 300, 1001
APART = tuple(range(WORLD.size))
UNEQUAL = 0, *[1] * (WORLD.size - 1)
each_dtype = pytest.mark.parametrize("dtype", ["f4", "f8"])


@pytest.fixture(scope="module")
def comms():
    made = []

    @cache
    def on(nodes):
        made.append(placed(WORLD, nodes[WORLD.rank]))
        return made[-1]

    yield on
    for comm in made:
        comm.free()


@pytest.fixture(params=sorted({APART, UNEQUAL}), ids=str)
def comm(request, comms):
    return comms(request.param)


@pytest.fixture
def rule(monkeypatch):
    """Give new runs other constants."""
    return lambda **given: monkeypatch.setattr(
        methods, "Thresholds", lambda **own: Thresholds(**given | own)
    )


@cache
def drawn(*seed):
    return np.random.default_rng(seed).standard_normal(sum(SIZES))


def vector(step, noise, rank=WORLD.rank):
    """Return a part that stays and differs between the ranks, plus so much noise."""
    return drawn(0, rank) + noise * np.roll(drawn(1, rank), 37 * step)


def arrays(step, noise=0.0, dtype="f8"):
    return np.split(vector(step, noise).astype(dtype), np.cumsum(SIZES)[:-1])


def exact(step, noise=0.0, size=WORLD.size):
    return np.mean([vector(step, noise, rank) for rank in range(size)], axis=0)


def run(average, steps, noise=0.0, dtype="f8"):
    return [np.hstack(average(arrays(step, noise, dtype))) for step in steps]


def form_of(average):
    return average._method.sending.encoding


def quantized(comm, **options):
    return Averager(comm, method="quantized", **options)


@each_dtype
def test_steady_arrays_get_the_exact_mean_for_few_bytes(comm, dtype):
    sent = []
    for average in Averager(comm), quantized(comm):
        run(average, [0], dtype=dtype)
        before = comm.traffic.bytes_sent
        last = run(average, range(70), dtype=dtype)[-1]
        sent.append(WORLD.allreduce(comm.traffic.bytes_sent - before))
    assert abs(last - exact(0)).max() < 8 * np.finfo(dtype).eps
    assert WORLD.bcast(last.tobytes()) == last.tobytes()
    assert sent[1] < {"f4": 0.15, "f8": 0.08}[dtype] * sent[0]
    assert average._method.sending.needs_references


def test_one_float64_array_keeps_all_its_digits_beside_float32(comm):
    average = quantized(comm)
    for _ in range(45):
        first, second, _ = arrays(0)
        mean = average([first.astype("f4"), np.asfortranarray(second.reshape(20, 15) * 1e-60)])
    assert abs(mean[1].ravel() * 1e60 - exact(0)[4500:4800]).max() < 1e-14


def test_noise_drops_the_copies_and_its_end_brings_them_back(comm):
    average, forms = quantized(comm), []
    for step in range(120):
        (mean,) = run(average, [step], noise=30 * (step < 80))
        forms.append(form_of(average))
    assert forms == ["changes"] * 63 + ["quantized"] * 32 + ["changes"] * 25
    assert abs(mean - exact(0)).max() < 1e-6


@each_dtype
def test_without_copies_it_has_the_bits_of_the_fixed_rule(comm, rule, dtype):
    rule(first_steps=8)
    average, fixed = quantized(comm), quantized(comm, bits=4)
    run(average, range(9), 30, dtype)
    fixed.load_state_dict(average.state_dict())
    np.testing.assert_array_equal(*(run(one, range(9, 20), 30, dtype) for one in (average, fixed)))


def test_a_state_of_the_fixed_rule_gets_copies(comm):
    fixed, average = quantized(comm, bits=4), quantized(comm)
    run(fixed, range(3))
    average.load_state_dict(fixed.state_dict())
    assert abs(np.array(run(average, range(3))) - exact(0)).max() < 1e-12
    assert form_of(average) == "changes"


def test_a_short_steady_array_keeps_the_copies_beside_noise(comm, rule):
    rule(first_steps=8)
    average = quantized(comm)
    for step in range(25):
        mean = average([arrays(step, 30)[0], arrays(0)[1], np.zeros(500)])
    assert abs(mean[1] - exact(0)[4500:4800]).max() < 1e-6


@pytest.mark.mpi(min_size=3)
def test_the_noise_that_counts_is_that_of_a_nodes_sum(comms, rule):
    rule(first_steps=8)
    average = quantized(comms(UNEQUAL))
    sign = {1: 1, 2: -1}.get(WORLD.rank, 0)
    for step in range(17):
        average(vector(0, 0) + sign * vector(step, 30, rank=0))
    assert form_of(average) == "changes"


def test_at_most_one_step_in_eight_has_an_all_reduce(comm):
    average = quantized(comm)
    run(average, [0])
    before = comm.traffic["allreduce"].calls
    run(average, range(32))
    assert comm.traffic["allreduce"].calls - before == 4


def test_zeros_stay_zeros_and_squares_are_not_negative(comm):
    average = quantized(comm)
    for step in range(12):
        first, second, _ = arrays(step, 0.5)
        is_used = np.roll(drawn(2)[:4500], step) > 0
        means = average([first * is_used, second**2])
        assert not means[0][~is_used].any()
        assert means[1].min() >= 0


def spoil(average, step, value, where):
    given = [*(1e4 * one for one in arrays(step, 1)), np.ones(1)]
    if WORLD.rank == WORLD.size - 1:
        given[where][0] = value
    assert not np.isfinite(np.hstack(average(given))).all()


@pytest.mark.parametrize("where", [0, 3], ids=["long array", "loss"])
@pytest.mark.parametrize("bad", [{0: 3}, {7: 1, 8: 3, 14: 1}], ids=["first", "later"])
@pytest.mark.parametrize("resumes", [False, True])
def test_bad_steps_leave_no_trace(comm, where, bad, resumes):
    clean, spoiled = quantized(comm), quantized(comm)
    for step in range(17):
        for _ in range(bad.get(step, 0)):
            spoil(spoiled, step, np.nan if step % 2 else np.inf, where)
            if resumes:
                spoiled.load_state_dict(spoiled.state_dict())
        given = [*arrays(step, 0.1), np.ones(1)]
        np.testing.assert_array_equal(np.hstack(spoiled(given)), np.hstack(clean(given)))
    assert spoiled._method.mean.monitor.ratio == clean._method.mean.monitor.ratio


def test_steps_of_nan_in_a_row_keep_the_copies(comm):
    run(average := quantized(comm), range(25))
    for _ in range(3):
        average([one * np.nan for one in arrays(0)])
    assert abs(run(average, [0])[0] - exact(0)).max() < 1e-6


def test_a_few_constants_do_not_keep_the_copies_of_noise(comm, rule):
    rule(first_steps=8)
    average = quantized(comm)
    for step in range(9):
        average([np.hstack([vector(step, 30), vector(step + 50, 30)]), np.ones(17)])
    assert form_of(average) == "quantized"


def test_a_lasting_mask_leaves_the_other_blocks_their_copies(comm):
    average = quantized(comm)
    for step in range(30):
        given = arrays(step)
        given[0][5] = np.nan
        mean = np.hstack(average(given))
        if step % 10 == 0:
            average.load_state_dict(average.state_dict())
    assert abs(mean - exact(0))[128:].max() < 1e-6
    assert abs(run(average, range(20))[-1] - exact(0)).max() < 1e-5


@pytest.mark.medium
@each_dtype
def test_it_resumes_bitwise_in_every_phase_and_keeps_its_keys(comm, rule, dtype):
    rule(first_steps=16)
    like = arrays(0, dtype=dtype)
    average, resumed = quantized(comm, like=like), quantized(comm, like=like)
    shapes = {keys: np.shape(one) for keys, one in flattened(average.state_dict()).items()}
    forms = []
    for step in range(44):
        state = resumed.state_dict()
        assert {keys: np.shape(one) for keys, one in flattened(state).items()} == shapes
        resumed.load_state_dict(state)
        noise = 30 * (step < 20)
        np.testing.assert_array_equal(
            *(run(one, [step], noise, dtype) for one in (average, resumed))
        )
        forms.append(form_of(resumed))
    assert (forms[0], forms[20], forms[-1]) == ("changes", "quantized", "changes")


def test_a_state_whose_copies_are_cut_off_is_refused(comms):
    with placed(WORLD, WORLD.rank) as comm:
        run(average := quantized(comm), [0])
        state = average.state_dict()
        with pytest.raises(ConfigError, match="store that text in full"):
            quantized(comm).load_state_dict(state | {"options": state["options"][:-4]})


def test_finish_is_exact_and_changes_no_later_step(comm):
    plain, finished = quantized(comm), quantized(comm)
    for step in range(4):
        np.testing.assert_array_equal(run(finished, [step], 0.1), run(plain, [step], 0.1))
        np.testing.assert_allclose(
            np.hstack(finished.finish(arrays(9, 5))), exact(9, 5), atol=1e-14
        )


def test_what_is_owed_arrives_after_an_array_has_appeared(comm):
    average = quantized(comm)
    _, second, third = arrays(0)
    total = average([None, np.tile(second, 20), third])[2]
    for _ in range(29):
        *means, last = average([arrays(0)[0], np.tile(second, 20), third])
        total += last
    assert abs(total - 30 * exact(0)[4800:]).max() < 1e-5
    assert abs(means[0] - exact(0)[:4500]).max() < 1e-8


def test_what_is_owed_arrives_on_other_nodes(comms):
    before, after = quantized(comms(APART)), quantized(comms(UNEQUAL if WORLD.size > 2 else (0, 0)))
    total = sum(run(before, range(2)))
    after.load_state_dict(before.state_dict())
    total += sum(run(after, range(28)))
    assert abs(total - 30 * exact(0)).max() < 1e-5


@pytest.mark.parametrize("grows", [False, True])
def test_what_is_owed_arrives_on_other_ranks(folder, grows):
    total = np.zeros(sum(SIZES))
    for size, steps in zip(
        [WORLD.size, WORLD.size - 1][:: -1 if grows else 1], (2, 28), strict=True
    ):
        part = WORLD.Split(0 if WORLD.rank < size else MPI.UNDEFINED)
        if WORLD.rank < size:
            with placed(part, part.rank) as comm:
                average = quantized(comm)
                with closing(Checkpointer(folder, average)) as checkpointer:
                    checkpointer.restore([0])
                    total += sum(run(average, range(steps))) - steps * exact(0, size=size)
                    checkpointer.save([steps])
            part.Free()
        WORLD.Barrier()
    assert WORLD.rank > 0 or abs(total).max() < 1e-5


@pytest.mark.parametrize("max_share", [1000, 2**25])
def test_lbfgs_is_not_warned(comm, rule, caplog, max_share):
    minimize = pytest.importorskip("scipy.optimize").minimize
    rule(max_share=max_share)
    average, optimum = quantized(comm), vector(0, 0)

    def objective(x):
        value, gradient = average([np.array([(x - optimum) @ (x - optimum) / 2]), x - optimum])
        return value[0], gradient

    with caplog.at_level(logging.WARNING):
        minimize(
            objective, np.zeros(optimum.size), jac=True, method="L-BFGS-B", options={"maxfun": 5}
        )
    assert not caplog.text


@pytest.mark.medium
@each_dtype
@pytest.mark.parametrize("in_place", [False, True])
def test_the_peak_grows_by_at_most_five_shares(comm, rule, dtype, in_place):
    rule(first_steps=8)
    n, peaks = 1 << 18, []
    given = [np.empty(n // 2 - 1, dtype), np.empty(n // 2, dtype)]
    out = given if in_place else [np.empty_like(one) for one in given]
    noise = np.random.default_rng(WORLD.rank).standard_normal(n, dtype)
    for options in {"bits": 4}, {}:
        tracemalloc.start()
        average = quantized(comm, **options)
        for step in range(28):  # noise, then steady arrays, and among these two bad steps
            for one in given:
                one[:] = noise[min(step, 9) :][: one.size]
            given[0][0] = np.inf if step in (25, 27) else 1
            average(given, out=out)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert form_of(average) == "changes"
    assert peaks[1] - peaks[0] < 5 * noise.nbytes


@pytest.mark.parametrize("method", ["quantized", "topk"])
def test_the_first_mean_is_accurate(comm, method):
    assert abs(run(Averager(comm, method=method), [0])[0] - exact(0)).max() < 1e-3


@pytest.mark.parametrize("method", ["quantized", "topk"])
@pytest.mark.parametrize("saved_on", sorted({(0,) * WORLD.size, UNEQUAL} - {APART}), ids=str)
def test_the_first_mean_on_other_nodes_is_exact(comms, method, saved_on):
    before, after = (Averager(comms(nodes), method=method) for nodes in (saved_on, APART))
    run(before, range(30))
    after.load_state_dict(before.state_dict())
    bad = arrays(0, 1)
    bad[0][5] = np.inf
    after(bad)
    after.load_state_dict(after.state_dict())
    assert abs(run(after, [0])[0] - exact(0)).max() < 1e-12


def test_what_is_owed_outlasts_a_bad_first_step(comm):
    average = quantized(comm)
    total = sum(average([vector(step, 0.1), None])[0] - exact(step, 0.1) for step in range(3))
    average([vector(0, 0) * np.inf, np.ones(50)])
    total += sum(average([vector(0, 0), np.ones(50)])[0] - exact(0) for _ in range(20))
    assert abs(total).max() < 1e-5


@pytest.mark.parametrize("turns", [2, 3])
@pytest.mark.parametrize("noise", [0, 30])
def test_arrays_that_take_turns_keep_their_copies_unless_they_are_noise(comm, rule, turns, noise):
    rule(first_steps=8)
    average = quantized(comm, like=[vector(0, 0)] * turns)
    for step in range(37):
        means = average([vector(step, noise) if step % turns == i else None for i in range(turns)])
        if step == 12:
            average.load_state_dict(average.state_dict())
    assert not means[1].any()
    assert form_of(average) == ("quantized" if noise else "changes")
    assert noise or abs(means[0] - exact(0)).max() < 1e-6


def test_a_steady_array_that_has_stopped_loses_its_vote(comm):
    average = quantized(comm)
    for step in range(72):
        average([vector(step, 30), vector(0, 0) if step < 8 else None])
    assert form_of(average) == "quantized"


@pytest.mark.parametrize("is_pair", [False, True])
def test_the_copies_follow_changing_samples_also_after_a_resume(comm, is_pair):
    average, resumed = quantized(comm), quantized(comm)
    for step in range(26):
        counts = np.random.default_rng(step).integers(1, 100, WORLD.size)
        counts[step % WORLD.size] *= step % 5 != 2
        samples = (counts[WORLD.rank], counts.sum()) if is_pair else counts[WORLD.rank]
        mean, other = (one(drawn(5), samples=samples) for one in (average, resumed))
        np.testing.assert_array_equal(mean, other)
        assert abs(mean - drawn(5)).max() < (1e-3 if step < 25 else 1e-10)
        if step in (3, 14):
            resumed.load_state_dict(resumed.state_dict())
    assert average._method.mean.monitor.ratio < 0.1


def test_fixed_samples_soon_need_no_further_all_reduce(comm):
    average = quantized(comm)
    calls = []
    for _ in range(17):
        average(drawn(5), samples=(1, 1))
        calls.append(comm.traffic["allreduce"].calls)
    assert calls[16] - calls[8] == 1


@pytest.mark.parametrize(("moves", "form"), [(True, "topk"), (False, "changes")])
def test_weight_decay_does_not_hide_sparse_noise(comm, moves, form):
    average, forms = Averager(comm, method="topk"), []
    for step in range(64):
        gradient = 1e-5 * np.tile(drawn(5), 8)
        gradient[np.random.default_rng(step * moves).integers(gradient.size, size=4)] += 1
        average(given := [gradient[::-1], np.zeros(20)], out=given)
        forms.append(average._method.sending)
        if step in (13, 46):
            average.load_state_dict(average.state_dict())
    assert forms[41].encoding == form
    assert all(one.encoding == form or "has saved too little" in one.reason for one in forms[41:])


@pytest.mark.parametrize("method", ["quantized", "topk"])
def test_a_float64_loss_stays_exact_and_widens_no_copy(comms, method):
    state = None
    for nodes, dtype in (APART, "f4"), ((0,) * WORLD.size, "f8"), (APART, "f4"):
        average = Averager(comms(nodes), method=method)
        if state:
            average.load_state_dict(state)
        for step in range(36):
            _, loss = average([vector(step, 30).astype("f4"), np.array([1e50, 0.1])])
            np.testing.assert_allclose(loss, [1e50, 0.1], rtol=1e-15)
        assert average._engine.packing.dtype == dtype
        state = average.state_dict()


def test_a_report_covers_only_the_last_form(comm, rule):
    rule(first_steps=16)
    average, reports = quantized(comm), []
    for steps in range(16), [16], range(17, 22):
        run(average, steps, noise=30)
        reports.append(((report := average.report()).form, report.steps))
    assert reports == [("changes", 15), ("quantized", 1), ("quantized", 5)]


@pytest.mark.medium
@pytest.mark.parametrize("method", ["quantized", "topk"])
def test_a_resumed_job_needs_no_more_memory(comms, folder, method):
    given = np.tile(vector(0, 0), 80)
    peaks = []
    for nodes in APART, APART, UNEQUAL, APART:
        tracemalloc.start()
        average = Averager(comms(nodes), method=method)
        with closing(Checkpointer(folder, average)) as checkpointer:
            checkpointer.restore(0)
            for _ in range(2):
                average(given, out=given)
                checkpointer.step(0)
            checkpointer.save()
        peaks.append(WORLD.allreduce(tracemalloc.get_traced_memory()[1], MPI.MAX) / given.nbytes)
        tracemalloc.stop()
    assert max(peaks) < peaks[0] + 0.25, peaks
