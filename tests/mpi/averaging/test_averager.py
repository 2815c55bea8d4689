"""`Averager`: its results beside the parts that it fronts, its state, and its refusals."""

import pickle
import tracemalloc
from collections import OrderedDict, namedtuple

import ml_dtypes
import numpy as np
import pytest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, rank_errors, topology
from paropt_hpc.errors import ConfigError, RankFailed
from paropt_hpc.exchange import FewBits

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3), pytest.mark.sanitized]

GOSSIP = [{"topology": "ring"}, {"topology": "mesh", "bits": 4, "overlap": True}]
METHODS = [{}, {"density": 0.05}, {"bits": 4}, {"bits": 2}, {"bits": 1}, *GOSSIP]
METHODS.append({"density": 0.05, "bits": 2})
SHAPES = [(70, 64), (64,), ()]
Pair = namedtuple("Pair", "first second")


@pytest.fixture
def comm(world):
    with Communicator(world, check=False) as made:
        yield made


def drawn(rank, step, shapes=SHAPES):
    random = np.random.default_rng([rank, step])
    return [random.standard_normal(shape, np.float32) for shape in shapes]


def flat(arrays):
    return np.concatenate([np.ravel(one) for one in arrays])


def test_returns_the_structure_and_the_dtypes_of_its_input(world):
    def tree(x):
        matrix = x * np.arange(6, dtype="f4").reshape(2, 3)
        halves = Pair(np.full(2, x, "f2"), np.full(2, x, ml_dtypes.bfloat16))
        items = [("b", [matrix.T, None, (matrix[:, ::2],)]), (3, halves), ("none", np.empty(0))]
        items += [("scalars", [np.float32(x), float(x)]), ("swapped", np.full(2, x, ">f8"))]
        return OrderedDict(items[:: (-1) ** world.rank])

    assert repr(Averager(world)(tree(2 * world.rank))) == repr(tree(world.size - 1))


@pytest.mark.parametrize("shapes", [SHAPES, SHAPES[:1]], ids=["several", "one"])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_inputs_and_results_stay_and_out_gets_the_same(comm, options, shapes):
    returning, into, in_place = (Averager(comm, **options) for _ in range(3))
    results = []
    for step in range(3):
        given, out, own = (drawn(comm.rank, step, shapes) for _ in range(3))
        given[0].flags.writeable = False
        out[0] = np.zeros_like(out[0], order="CF"[step % 2])
        assert into(given, out=out) is out
        assert in_place(own, out=own) is own
        results.append((returning(given), out, own))
        assert np.array_equal(flat(given), flat(drawn(comm.rank, step, shapes)))
    assert all(len({flat(one).tobytes() for one in three}) == 1 for three in results)
    for average in returning, into, in_place:
        mean = np.mean([flat(drawn(rank, 2, shapes)) for rank in range(comm.size)], axis=0)
        assert np.allclose(flat(average.finish(given)), mean, atol=1e-6)


@pytest.mark.mpi(min_size=2)
def test_density_is_top_k_with_error_feedback(comm):
    average, residuals = Averager(comm, density=0.01), np.zeros((comm.size, 4544), "f4")
    for step in range(4):
        total = np.zeros(4544, "f4")
        for rank, residual in enumerate(residuals):
            residual += flat(drawn(rank, step)[:2])
            chosen = np.argsort(-abs(residual))[:46]
            total[chosen] += residual[chosen]
            residual[chosen] = 0
        assert np.array_equal(flat(average(drawn(comm.rank, step)[:2])), total * (1 / comm.size))


@pytest.mark.parametrize("bits", [1, 4])
def test_bits_are_those_of_few_bits(comm, bits):
    average, exchange = Averager(comm, bits=bits), FewBits(comm, bits)
    exchange.shapes = [(70, 64), (64,)]
    exchange.start(4544, np.dtype("f4"))
    for step, factor in enumerate([1, 1, 1, 0.01, 1]):
        exchange.finish(expected := flat(drawn(comm.rank, step)[:2]))
        assert np.array_equal(flat(average(drawn(comm.rank, step)[:2])), expected)
        exchange.note_clipping(factor), average.note_clipping(factor)


@pytest.mark.parametrize("options", METHODS[:5], ids=str)
def test_nan_reaches_all_ranks_at_once_and_spares_the_next_step(comm, options):
    average, x = Averager(comm, **options), drawn(comm.rank, 0)[0]
    assert np.isnan(average(x if comm.rank else x * np.nan)).any()
    assert np.isfinite(average(x)).all()


@pytest.mark.parametrize("options", GOSSIP, ids=str)
def test_gossip_of_rebound_arrays_reaches_the_mean_of_different_starts(comm, options):
    gossip, w = Averager(comm, **options), flat(drawn(comm.rank, 0))
    for _ in range(150):
        w = gossip(w - 0.0)
    mean = np.mean([flat(drawn(rank, 0)) for rank in range(comm.size)], axis=0)
    assert np.allclose(w, mean, atol=1e-3)
    assert np.allclose(gossip.finish(w), mean, atol=1e-4)


def test_a_topology_is_a_name_an_object_or_a_matrix(comm):
    torus, own = topology.torus(comm.size), np.eye(comm.size)[comm.rank]
    matrix = topology.mixing_matrix(torus)
    for graph in "mesh", torus, matrix, matrix.tolist():
        assert np.allclose(
            Averager(comm, topology=graph, mixing_momentum=0)(own), matrix[comm.rank]
        )


@pytest.mark.parametrize("made", [np.asarray, topology.from_matrices])
def test_a_matrix_is_applied_as_given_in_every_call(comm, caplog, made):
    matrix = topology.mixing_matrix(topology.ring(comm.size))
    mix = Averager(comm, topology=made(matrix))
    for rows in np.random.default_rng(0).normal(size=(3, comm.size, 5)):
        assert np.allclose(mix(rows[comm.rank]), matrix[comm.rank] @ rows)
    assert not caplog.messages


@pytest.mark.parametrize("options", [{}, {"bits": 4}, {"overlap": True}], ids=str)
def test_a_matrix_continues_a_state_that_has_its_former_momentum(comm, options):
    options = options | {"topology": topology.mixing_matrix(topology.ring(comm.size))}
    former = Averager(comm, mixing_momentum=0.8 if "overlap" in options else 0.9, **options)
    w = former(former(np.full(5000, float(comm.rank))))
    for given in {}, {}, {"mixing_momentum": 0}:
        state, former = former.state_dict(), Averager(comm, **options, **given)
        former.load_state_dict(state)
        for _ in range(20):
            w = former(w)
    assert former.state_dict()["calls"] == 62
    assert np.allclose(w, (comm.size - 1) / 2, atol=0.01)


def test_momentum_is_the_default_where_it_is_stable(comm):
    changing = [topology.mixing_matrix(topology.ring(comm.size)), np.eye(comm.size)]
    for options, momentum in (GOSSIP[0], 0.9), (GOSSIP[1], 0.8), ({"topology": changing}, 0.0):
        assert f"mixing_momentum={momentum}" in Averager(comm, **options).state_dict()["options"]


@pytest.mark.parametrize("options", METHODS, ids=str)
def test_with_out_it_allocates_no_vector(comm, options):
    average, arrays = Averager(comm, **options), drawn(comm.rank, 0, [(500, 400), (400,)])
    for _ in range(3):
        average(arrays, out=arrays)
    tracemalloc.start()
    average(arrays, out=arrays)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    average.finish(arrays)
    assert peak < arrays[0].nbytes / 30


@pytest.mark.parametrize("saved_at", [0, 2])
@pytest.mark.parametrize("options", METHODS, ids=str)
def test_resumes_bitwise_in_a_new_or_a_used_one(comm, options, saved_at):
    def run(average, steps):
        return [flat(average(drawn(comm.rank, step))).tobytes() for step in steps]

    used = Averager(comm, **options)
    run(used, range(saved_at))
    state = used.state_dict()
    expected = run(used, range(2, 5))
    for average in used, Averager(comm, **options):
        average.load_state_dict(pickle.loads(pickle.dumps(state)))
        average.load_state_dict(average.state_dict())
        assert run(average, range(2, 5)) == expected
        average.finish(drawn(0, 0))


@pytest.mark.mpi(min_size=2)
def test_refuses_a_state_that_it_cannot_continue(world, comm):
    saved, average = Averager(comm, density=0.1), Averager(comm, density=0.1)
    saved(drawn(0, 0))
    state = saved.state_dict()
    for wrong, text in [
        (world.allgather(state)[comm.rank - 1], "save and load one on every rank"),
        (Averager(comm, bits=4).state_dict(), "saved with bits=4, but this Averager has density"),
        ({"model": state}, r"state_dict\(\) of an Averager, got the keys \['model'\]"),
        (state | {"averager": 3}, "version 3, expected 2"),
    ]:
        with pytest.raises(ConfigError, match=text):
            average.load_state_dict(wrong)
    if comm.rank == 0:
        average.load_state_dict(state)
    with pytest.raises(ConfigError, match=r"saved for arrays\[2\] .*, got no further array"):
        average(drawn(0, 0)[:2])
    with pytest.raises(ConfigError, match="states of the same step, got 1 earlier calls on rank 0"):
        average(drawn(0, 0))


def test_refuses_options(comm):
    for options, text in [
        ({"density": 0.1, "bits": 3}, "bits must be 2, 4 or 8"),
        ({"density": 0.1, "topology": "ring"}, "exclude each other"),
        ({"overlap": True}, "pass a topology too"),
        ({"mixing_momentum": 0.9}, "pass a topology too"),
        ({"density": 0}, r"density must be in \(0, 1\]"),
        ({"density": "1%"}, "density must be a number"),
        ({"bits": True}, "bits must be a number"),
        ({"bits": 5}, "bits must be 0.25"),
        ({"bits": 1, "topology": "ring"}, "bits must be 2"),
        ({"topology": "grid"}, "topology must be one of"),
        ({"topology": topology.ring(9)}, "ring of 9"),
    ]:
        with pytest.raises(ConfigError, match=text):
            Averager(comm, **options)


def test_changed_arrays_are_refused_and_nothing_is_lost(comm):
    average, control = Averager(comm, density=0.1), Averager(comm, density=0.1)
    x = drawn(comm.rank, 0)[0]
    average({"w": [x]}), control(x)
    for arrays, out, text in [
        ({"w": [x.T]}, None, r"arrays\['w'\]\[0\] has the shape \(64, 70\) .* expected \(70, 64\)"),
        ({"w": [x.astype("f8")]}, None, "float64, expected .* float32"),
        ({"w": [x.astype("i4")]}, None, "got int32"),
        ({"w": [x, x]}, None, "sequence of length 2, expected a sequence of length 1"),
        ({"v": [x]}, None, "keys 'v', expected a dict with the keys 'w'"),
        ({"w": None}, None, "pass None for each array"),
        ({"w": [np.ma.array(x)]}, None, "masked"),
        ({"w": [x]}, x, "out is ndarray"),
        ({"w": [x]}, {"w": [np.broadcast_to(x, x.shape)]}, "must be writable"),
    ]:
        with pytest.raises(ConfigError, match=text):
            average(arrays, out=out)
    assert np.array_equal(average({"w": [x]})["w"][0], control(x))


@pytest.mark.mpi(min_size=2)
def test_ranks_that_disagree_all_raise(comm):
    with pytest.raises(ConfigError, match="got bits=4 on rank 0 and no compression on rank 1"):
        Averager(comm, bits=None if comm.rank else 4)
    with pytest.raises(ConfigError, match=r"shape \(2, 3\) .* rank 0 and .* \(3, 2\) .* rank 1"):
        Averager(comm)(np.ones((3, 2) if comm.rank else (2, 3)))
    with pytest.raises(ConfigError, match=r"rank 1: arrays must be an array .* got str"):
        Averager(comm)("text" if comm.rank else np.ones(3))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("options", [{}, {"density": 0.1}, GOSSIP[0]], ids=str)
def test_a_shape_that_changes_on_one_rank_ends_all(comm, monkeypatch, options):
    monkeypatch.setattr(rank_errors, "_PATIENCE", 0.05)
    average = Averager(comm, **options)
    average(np.ones(5000))
    with pytest.raises(RankFailed if comm.rank else ConfigError, match=r"shape \(4999,\)"):
        average.finish(average(np.ones(5000 if comm.rank else 4999)))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("options", [{}, GOSSIP[0]], ids=str)
def test_one_step_more_ends_all(comm, options):
    average = Averager(comm, **options)
    x = average(np.ones(5))
    with pytest.raises(RankFailed, match="equally many steps"):
        average.finish(x if comm.rank else average(x))
