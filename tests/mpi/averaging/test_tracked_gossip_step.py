"""`method="gossip"`: it ends where all-reduce does, on any nodes, and resumes bitwise."""

import pickle
import re

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed
from whole_step import PLAIN, step_of

from paropt_hpc import Averager
from paropt_hpc.comm import topology
from paropt_hpc.errors import ConfigError, DivergenceError
from paropt_hpc.gossip.tracked import instability, tracker
from paropt_hpc.kernels import backend

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, gate=(4,))]

WORLD = MPI.COMM_WORLD
RANK, SIZE = WORLD.rank, WORLD.size
LAYOUTS = {
    "ranks": np.arange(SIZE),
    "round-robin": np.arange(SIZE) % 2,
    "unequal": np.minimum(np.arange(SIZE), 1),
    "one node": np.zeros(SIZE, int),
}
every_layout = pytest.mark.parametrize("layout", LAYOUTS)


def on(layout="ranks", **options):
    return placed(WORLD, LAYOUTS[layout][RANK], **options)


class Loop:
    """Adam on a quadratic, whose last rank is `scale` times as curved and has another optimum."""

    def __init__(self, average, *, scale=3.0, spread=0.1, dtype="f4", shapes=((50, 99), (7,))):
        self.average, self.steps = average, 0
        rng, self._scales = np.random.default_rng(0), np.r_[np.ones(SIZE - 1), scale]
        common = [rng.normal(0, 0.5, shape) for shape in shapes]
        self._optima = [
            [one + spread * rng.normal(size=one.shape) for one in common] for _ in range(SIZE)
        ]
        self.weights, self._means, self._squares = (
            [np.zeros(shape, dtype) for shape in shapes] for _ in range(3)
        )

    def gradients(self):
        rng = np.random.default_rng([self.steps, RANK, 1])
        return [
            (self._scales[RANK] * (w - best) + rng.normal(0, 0.5, w.shape)).astype(w.dtype)
            for w, best in zip(self.weights, self._optima[RANK], strict=True)
        ]

    def first_half(self, gradients=None):
        gradients = gradients or self.gradients()
        self.steps += 1
        if self.average._method.tracks:
            return self.average.gradients(gradients, at=self.weights)
        return gradients if self.average._method.gossips else self.average(gradients)

    def second_half(self, gradients, rate=0.02):
        if all(np.isfinite(one).all() for one in gradients):
            for w, g, mean, square in zip(
                self.weights, gradients, self._means, self._squares, strict=True
            ):
                mean += 0.1 * (g - mean)
                square += 0.01 * (g * g - square)
                w -= rate * mean / (np.sqrt(square / (1 - 0.99**self.steps)) + 1e-8)
        if self.average._method.gossips:
            self.average(self.weights, out=self.weights)

    def run(self, steps, *, decays=False):
        for step in range(steps):
            self.second_half(self.first_half(), 0.02 * min(1, 2 - 2 * decays * step / steps))
        return self

    def error(self):
        """Return the mean square of the way to the common optimum."""
        best = np.average([one[0] for one in self._optima], 0, self._scales)
        return np.square(self.average.finish(self.weights)[0] - best).mean()

    def bits(self):
        return b"".join(one.tobytes() for one in self.weights)


def fallback_of(average):
    return average._method.gossip.fallback


@every_layout
@pytest.mark.parametrize(
    "options", [{}, {"overlap": True}, {"bits": 2}, {"bits": 8}, {"topology": "star"}], ids=str
)
def test_adam_on_unequal_data_ends_where_all_reduce_does(layout, options):
    with on(layout) as comm:
        dense = Loop(Averager(comm)).run(200, decays=True).error()
        gossip = Averager(comm, method="gossip", **options)
        assert Loop(gossip).run(200, decays=True).error() < 1.2 * dense
        assert layout == "one node" or not fallback_of(gossip).step


def test_plain_mixing_misses_that_optimum():
    with on() as comm:
        dense, tracked, plain = (
            Loop(Averager(comm, **options), spread=0.5).run(300, decays=True).error()
            for options in ({}, {"method": "gossip"}, PLAIN)
        )
    assert tracked < 1.2 * dense < plain / 2


@pytest.mark.parametrize("layout", ["ranks", "unequal"])
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("shapes", [((50, 99), (7,)), ((300,), (5, 2))], ids=["long", "short"])
def test_the_native_step_has_the_bits_of_the_reference(layout, overlap, dtype, shapes, monkeypatch):
    def result():
        average = Averager(comm, method="gossip", overlap=overlap)
        return Loop(average, dtype=dtype, shapes=shapes, scale=1, spread=0).run(36).bits()

    with on(layout) as comm:  # the same for all: another backend sums in another order
        native = result()
        monkeypatch.setattr(tracker, "has_native_steps", lambda _: False)
        in_python = result()
        monkeypatch.setenv("PAROPT_BACKEND", "reference")
        backend.implementation.cache_clear()
        try:
            assert native == in_python == result()
        finally:
            monkeypatch.undo()
            backend.implementation.cache_clear()


@pytest.mark.medium
@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("hierarchical", [True, False])
def test_a_vector_of_many_segments_has_those_bits_too(threads, hierarchical, monkeypatch):
    native = backend.implementation()
    before = native.openmp_threads()

    def result():
        with on("ranks" if hierarchical else "one node") as comm:
            average = Averager(comm, method="gossip", hierarchical=hierarchical)
            return Loop(average, shapes=((300_001,), (33,))).run(6).bits()

    with monkeypatch.context() as patch:
        patch.setattr(tracker, "has_native_steps", lambda _: False)
        expected = result()
    native.set_openmp_threads(threads)
    try:
        assert result() == expected
    finally:
        native.set_openmp_threads(before)


def test_a_step_sends_one_message_of_twice_the_size_to_each_neighbor():
    def sent(**options):
        with on() as comm:
            loop = Loop(Averager(comm, **options)).run(20)
            before = comm.traffic.bytes_sent, comm.traffic.calls
            loop.run(5)
            return comm.traffic.bytes_sent - before[0], comm.traffic.calls - before[1]

    tracked, plain = sent(method="gossip"), sent(**PLAIN)
    assert tracked == (2 * plain[0], 5)


@every_layout
def test_the_old_loop_is_refused_with_both_ways_out(layout):
    with on(layout) as comm:
        gossip, w = Averager(comm, method="gossip"), np.ones(5000)
        for _ in range(2):
            with pytest.raises(ConfigError, match=r"gradients\(g, at=w\).*without method"):
                gossip(w)
            gossip.gradients(w, at=w)
            np.testing.assert_array_equal(gossip(w), w)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"topology": "exponential"}, "symmetric weights.*without method"),
        ({"topology": "one-peer-exponential"}, "symmetric weights.*without method"),
        ({"topology": np.eye(SIZE)}, "must be connected"),
        ({"exact": True}, "takes no exact"),
    ],
)
def test_what_is_left_to_plain_mixing_is_refused(options, text):
    with on() as comm, pytest.raises(ConfigError, match=text):
        Averager(comm, method="gossip", **options)


def test_gradients_need_their_parameters_and_the_method():
    with on() as comm:
        w = np.ones(10)
        with pytest.raises(ConfigError, match="pass at=params"):
            Averager(comm, method="gossip").gradients(w)
        with pytest.raises(ConfigError, match="are for method='gossip'"):
            Averager(comm).gradients(w, at=w)
        with pytest.raises(ConfigError, match="plain gossip mixes only the parameters"):
            Averager(comm, **PLAIN).gradients(w, at=w)


def test_any_form_of_the_arrays_gives_the_same_values():
    def result(pack, unpack):
        with on() as comm:
            gossip, w = Averager(comm, method="gossip"), np.zeros((64, 128), "f4")
            for step in range(10):
                g = w - np.random.default_rng([step, RANK]).normal(1, 1, w.shape).astype("f4")
                given = pack(g)
                tracked = unpack(gossip.gradients(given, at=pack(w)))
                np.testing.assert_array_equal(unpack(given), g)
                w = unpack(gossip(pack(w - 0.1 * tracked)))
            return w

    expected = result(np.copy, np.copy)
    for pack, unpack in [
        (np.asfortranarray, np.copy),
        (lambda x: {"a": x[:32], "b": [None, x[32:]]}, lambda x: np.r_[x["a"], x["b"][1]]),
        (lambda x: x.view("c8"), lambda x: x.view("f4")),
        (lambda x: x.repeat(2, 1)[:, ::2], np.copy),
    ]:
        np.testing.assert_array_equal(result(pack, unpack), expected)


def test_an_array_that_comes_later_is_tracked_too():
    with on() as comm:
        gossip, w = Averager(comm, method="gossip"), [np.zeros(5000), None]
        for step in range(120):
            w[1] = np.zeros(300) if step == 10 else w[1]
            g = gossip.gradients([None if one is None else one - RANK for one in w], at=w)
            w = gossip([None if a is None else a - 0.2 * b for a, b in zip(w, g, strict=True)])
        np.testing.assert_allclose(np.r_[tuple(w)], (SIZE - 1) / 2, atol=0.01)


@pytest.mark.parametrize("layout", ["ranks", "unequal"])
@pytest.mark.parametrize("overlap", [False, True])
def test_after_trouble_the_run_goes_on_by_all_reduce_and_reports_that(layout, overlap):
    with on(layout) as comm:
        dense = Loop(Averager(comm), spread=5).run(60)
        gossip = Averager(comm, method="gossip", overlap=overlap)
        loop = Loop(gossip, spread=5)
        loop.weights = [np.zeros_like(one) for one in dense.weights]
        mean = np.average([one[0] for one in loop._optima], 0, loop._scales)
        for each in loop, dense:  # at the common optimum, the nodes pull apart
            each.weights[0][:] = mean
        assert loop.run(100, decays=True).error() < 2 * dense.run(100, decays=True).error()
        report = gossip.report()
        assert report.form == "quantized"
        assert "fell back to all-reduce in step 4, since the nodes' data differ" in str(report)


@pytest.mark.parametrize("bits", [2, 3, 4, 8])
def test_a_deterministic_loop_converges_after_a_fallback(bits):
    with on() as comm:
        gossip, rng = Averager(comm, method="gossip", bits=bits), np.random.default_rng(0)
        w = [rng.normal(0, 0.3, size) for size in (4331, 300)]
        for _ in range(100):
            g = gossip.gradients([one - RANK for one in w], at=w)
            w = gossip([one - 0.1 * step for one, step in zip(w, g, strict=True)])
        assert fallback_of(gossip).step
        np.testing.assert_allclose(np.concatenate(w), (SIZE - 1) / 2, atol=0.01)


def regression(comm, rate, steps, *, noise=0.0, resumes=False, **options):
    """Return the squared error of SGD over the first one, and the Averager."""
    average, rng = Averager(comm, **options), np.random.default_rng(RANK)
    w, truth = np.zeros((200, 25), "f4"), np.eye(200, 25, dtype="f4")
    for _ in range(steps):
        x = rng.standard_normal((32, 200), "f4")
        g = x.T @ (x @ (w - truth) + noise * rng.standard_normal((32, 25), "f4")) / 32
        if options["method"] == "gossip":
            w = average(w - rate * average.gradients(g, at=w))
        else:
            w = w - rate * average(g)
        if resumes:
            state, average = average.state_dict(), Averager(comm, **options)
            average.load_state_dict(state)
    return np.square(average.finish(w) - truth).sum() / 25, average


BEST_RATE = 1 / (1 + 200 / 32 / SIZE)  # of that regression


def test_a_rate_at_which_the_nodes_overshoot_converges():
    with on() as comm:
        assert regression(comm, 0.15 * SIZE, 100, method="gossip")[0] < 1e-3


@pytest.mark.parametrize("overlap", [False, True])
def test_a_run_that_converges_faster_than_the_nodes_mix_loses_nothing(overlap):
    with on() as comm:
        error, gossip = regression(comm, BEST_RATE, 40, method="gossip", overlap=overlap)
        assert error < 1.2 * regression(comm, BEST_RATE, 40, method="quantized")[0]
        assert "in step 4, since the training converges faster" in gossip.report().reason


def test_the_same_run_at_a_low_rate_gossips():
    with on() as comm:
        _, gossip = regression(comm, BEST_RATE / 8, 100, method="gossip")
        assert "fell back" not in gossip.report().reason


@pytest.mark.parametrize("layout", ["ranks", "unequal"])
def test_gossip_begins_again_once_only_noise_is_left(layout):
    with on(layout) as comm:
        error, gossip = regression(comm, 0.8 * BEST_RATE, 70, noise=0.1, method="gossip")
        reason = gossip.report().reason
        assert re.search(r"in step \d+, since the training .*began again in step \d+", reason)
        resumed = regression(comm, 0.8 * BEST_RATE, 70, noise=0.1, resumes=True, method="gossip")
        assert resumed[0] == error


def test_unequal_data_end_the_overlap_but_not_the_gossip():
    with on() as comm:
        gossip = Averager(comm, method="gossip", overlap=True)
        Loop(gossip, scale=1, spread=0.8).run(130)
        assert not fallback_of(gossip).step
        assert "; the overlap ended in step" in gossip.report().reason


@every_layout
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("spread", [0, 5])
@pytest.mark.parametrize("bad_step", [1, 3, 4, 20, 31, 40])
def test_all_ranks_skip_one_step_after_a_bad_gradient(layout, overlap, spread, bad_step):
    with on(layout) as comm:
        loop = Loop(Averager(comm, method="gossip", overlap=overlap), spread=spread, scale=1)
        skipped = []
        for step in range(1, 50):
            gradients = loop.gradients()
            if (step, RANK) == (bad_step, SIZE - 1):
                gradients[0][0, :2] = np.inf, 1e30
            tracked = loop.first_half(gradients)
            if not np.isfinite(tracked[0]).all():
                skipped.append(step)
            else:
                assert abs(tracked[0]).max() < 100
            loop.second_half(tracked)
        assert len(skipped) == 1
        assert bad_step <= skipped[0] <= bad_step + SIZE
        assert WORLD.allgather(skipped) == [skipped] * SIZE


@pytest.mark.parametrize("layout", ["ranks", "unequal"])
@pytest.mark.parametrize("spread", [0, 100], ids=["gossip", "fallback"])
def test_a_loop_that_skips_by_its_own_gradient_gets_no_nan(layout, spread):
    with on(layout) as comm:
        gossip, w = Averager(comm, method="gossip"), np.zeros(5000)
        optimum = 1 + spread * (RANK - (SIZE - 1) / 2)
        for step in range(20):
            is_bad = RANK == SIZE - 1 and step in (5 if spread else 1, 10)
            g = gossip.gradients(w - (np.nan if is_bad else optimum), at=w)
            assert np.isfinite(g).all()
            w = gossip(w if is_bad else w - 0.1 * g)
        assert not spread or fallback_of(gossip).step == 4


def test_a_step_after_a_fallback_has_the_collectives_of_quantization():
    def calls(method):
        with on() as comm:
            loop = Loop(Averager(comm, method=method), spread=50)
            loop.weights[0][:] = np.average([one[0] for one in loop._optima], 0, loop._scales)
            loop.run(200)
            assert method == "quantized" or fallback_of(loop.average).step == 4
            before = comm.traffic.calls
            loop.run(16)
            return comm.traffic.calls - before

    assert calls("gossip") <= calls("quantized")


@pytest.mark.parametrize("layout", ["ranks", "unequal", "one node"])
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("spread", [0, 0.6, 50])
@pytest.mark.parametrize("is_open", [False, True])
def test_a_run_that_resumes_in_every_step_has_the_same_bits(layout, overlap, spread, is_open):
    with on(layout) as comm:

        def new():
            return Averager(comm, method="gossip", overlap=overlap)

        def resume(loop):
            state, loop.average = pickle.dumps(loop.average.state_dict()), new()
            loop.average.load_state_dict(pickle.loads(state))

        whole, loop = (Loop(new(), spread=spread, scale=1) for _ in range(2))
        for step in range(70):
            whole.run(1)
            tracked = loop.first_half()
            if is_open and step % 3 == 0:
                resume(loop)
            loop.second_half(tracked)
            if not is_open and step % 3 != 1:
                resume(loop)
        assert loop.bits() == whole.bits()


@pytest.mark.parametrize("layout", ["ranks", "unequal"])
@pytest.mark.parametrize("ways", [(PLAIN, {"method": "gossip"}), ({"method": "gossip"}, PLAIN)])
def test_either_rule_continues_the_state_of_the_other(layout, ways):
    with on(layout) as comm:
        loop = Loop(Averager(comm, **ways[0]), scale=1).run(50)
        before, state = loop.error(), loop.average.state_dict()
        loop.average = Averager(comm, **ways[1])
        loop.average.load_state_dict(state)
        assert loop.run(100, decays=True).error() < before / 10


@pytest.mark.parametrize("options", [{"method": "gossip"}, PLAIN, {"topology": "ring"}], ids=str)
@pytest.mark.parametrize("layout", ["ranks", "one node"])
@pytest.mark.parametrize("steps", [7, 100])
@np.errstate(all="ignore")
def test_parameters_that_overflow_raise(options, layout, steps):
    with on(layout) as comm:

        def diverge():
            gossip, w = Averager(comm, **options), np.ones(5000, "f4")
            for _ in range(steps):
                if "method" in options:
                    gossip.gradients(np.ones_like(w), at=w)
                w = gossip(w - np.float32(1e10) * w)
            gossip.finish(w)

        with pytest.raises(Exception, match="NaN or infinity") as raised:
            diverge()
        assert any(WORLD.allgather(raised.type is DivergenceError))


@pytest.mark.parametrize("options", [{"method": "gossip"}, PLAIN], ids=str)
def test_an_overflow_before_a_resume_is_no_mask(options):
    with on() as comm:
        gossip, w = Averager(comm, **options), np.ones(5000, "f4")
        step_of(gossip, w)
        resumed = Averager(comm, **options)
        resumed.load_state_dict(gossip.state_dict())
        w[:4000] = np.nan
        with pytest.raises(DivergenceError, match="NaN or infinity in 4000 parameters"):
            resumed.finish(w)


@pytest.mark.parametrize("calls", [1, 2, 8])
def test_several_gradients_in_a_step_keep_the_learning_rate(calls):
    with on() as comm:
        gossip, rng = Averager(comm, method="gossip", topology="star"), np.random.default_rng(RANK)
        w = np.full(5000, 10.0)
        for _ in range(50):
            each = [gossip.gradients(rng.normal(1, 0.1, w.size), at=w) for _ in range(calls)]
            w = gossip(w - 0.1 * np.mean(each, axis=0))
        assert not fallback_of(gossip).step
        assert w.mean() == pytest.approx(5, abs=0.05)
        assert abs(w - gossip.finish(w)).max() < 0.1


@pytest.mark.parametrize("options", [{"method": "gossip"}, PLAIN], ids=str)
def test_a_mask_and_a_metric_that_is_nan_are_no_overflow(options):
    with on() as comm:
        gossip, w = Averager(comm, **options), np.zeros(5000, "f4")
        w[:10] = -np.inf
        for step in range(50):
            arrays = [w, np.full(1, np.nan if step else 0, "f4")]
            if "method" in options:
                gossip.gradients([np.ones_like(w), None], at=arrays)
            w = gossip(arrays)[0] + 0.01
        mean = gossip.finish([w, arrays[1]])[0]
        np.testing.assert_array_equal(mean[:10], -np.inf)
        np.testing.assert_allclose(mean[10:], 0.5, atol=0.01)


def test_a_graph_of_the_ranks_needs_no_nodes():
    with on("one node") as comm:
        gossip = Averager(comm, method="gossip", topology=topology.ring(SIZE))
        dense = Loop(Averager(comm)).run(100, decays=True).error()
        assert Loop(gossip).run(100, decays=True).error() < 1.2 * dense
        assert gossip.report().form == "changes"


@pytest.mark.parametrize(
    "layout", [np.asarray, np.asfortranarray, lambda one: one.repeat(2, 0)[::2]]
)
@pytest.mark.parametrize("in_place", [False, True])
def test_a_flat_list_has_the_bits_of_a_dict_and_of_read_only_parameters(layout, in_place):
    def ending(kind):
        gossip, rng = Averager(comm, method="gossip"), np.random.default_rng(RANK)
        pack = (lambda arrays: dict(enumerate(arrays))) if kind == "dict" else list
        weights = [np.ones(shape, "f4") for shape in ((90, 70), (3, 5))]
        for step in range(8):
            arrange = layout if step else np.asarray  # the first call fixes the vector's order
            given = [arrange(rng.normal(size=one.shape).astype("f4")) for one in weights]
            at = [arrange(one.copy()) for one in weights]
            for one in at:
                one.flags.writeable = kind != "read-only"
            given = pack(given)
            tracked = gossip.gradients(given, at=pack(at), out=given if in_place else None)
            mixed = gossip(pack([one - 0.1 * tracked[i] for i, one in enumerate(weights)]))
            weights = [mixed[0], mixed[1]]
        return [one.tobytes() for one in weights]

    with on() as comm:
        assert ending("list") == ending("dict") == ending("read-only")


def test_the_second_call_does_not_make_every_step_read_the_traffic():
    with on() as comm:
        gossip = Averager(comm, method="gossip")
        Loop(gossip, scale=1, spread=0).run(60)
        recorder = gossip._engine.recorder
        assert len(recorder.samples) < 25
        assert recorder.blocked


def test_a_skip_that_is_agreed_on_outlasts_a_resume():
    def skipped(resumes):
        loop, found = Loop(Averager(comm, **options), scale=1.0, spread=0.0).run(50), []
        for step in range(6):
            gradients = loop.gradients()
            gradients[0][0, 0] = np.nan if (step, RANK) == (0, 0) else 0
            gradients = loop.first_half(gradients)
            found += [step] * (not np.isfinite(gradients[0]).all())
            loop.second_half(gradients)
            if resumes:
                state, loop.average = loop.average.state_dict(), Averager(comm, **options)
                loop.average.load_state_dict(state)
        loop.error()
        return found

    options = {"method": "gossip", "overlap": True}
    with on() as comm:
        (step,) = skipped(resumes=False)
        assert step > 0
        assert skipped(resumes=True) == [step]


@pytest.mark.mpi(min_size=3)
def test_the_monitor_weighs_a_node_by_its_ranks(monkeypatch):
    def noting(gradients, params, origin, weight, *others):
        weights.append(weight)
        return measured(gradients, params, origin, weight, *others)

    weights, measured = [], instability.measured
    monkeypatch.setattr(instability, "measured", noting)
    with on("unequal") as comm:
        Loop(Averager(comm, method="gossip")).run(4).error()
    assert weights == [(SIZE - 1 if RANK else 1) / SIZE]
