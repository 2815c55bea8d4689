"""`Averager` with missing and complex arrays, unequal shards, and states that are filled in."""

import pickle

import ml_dtypes
import numpy as np
import pytest
from whole_step import step_of

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.errors import ConfigError, RankFailed

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

MEANS = [{}, {"density": 0.1}, {"density": 0.1, "hierarchical": True}]
MEANS += [{"bits": 4}, {"bits": 2}, {"bits": 1}, {"density": 0.1, "bits": 2, "hierarchical": True}]
GOSSIP = [{"topology": "ring"}, {"topology": "ring", "bits": 4, "overlap": True}]
GOSSIP += [{"topology": "ring", "bits": 4, "hierarchical": True}]
every_mean = pytest.mark.parametrize("options", MEANS, ids=str)
every_gossip = pytest.mark.parametrize("options", GOSSIP, ids=str)
every_method = pytest.mark.parametrize("options", MEANS + GOSSIP, ids=str)


@pytest.fixture(scope="module")
def comm():
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=2) as made:
        yield made


def drawn(rank, step, without=()):
    random = np.random.default_rng([rank, step])
    arrays = [random.standard_normal(shape, np.float32) for shape in [(33,), (9, 11), (70, 64)]]
    return [None if i in without else one for i, one in enumerate(arrays)]


def bits(arrays):
    return [one if one is None else one.tobytes() for one in arrays]


def collectives(comm, call):
    comm.traffic.reset()
    call()
    return {name: one.calls for name, one in comm.traffic.operations.items() if one.calls}


def filled(template, saved):
    """Load as the checkpoints of PyTorch and Flax do."""
    if isinstance(template, dict):
        return {key: filled(one, saved[key]) for key, one in template.items()}
    assert getattr(template, "shape", ()) == getattr(saved, "shape", ())
    return saved


@every_method
def test_none_counts_as_zero_and_what_all_lack_holds_no_state(comm, options):
    average, control = Averager(comm, **options), Averager(comm, **options)
    for step, missing in enumerate([{comm.rank}, {0}, (), {0, 1, 2}, {2 - comm.rank}]):
        given = [*drawn(comm.rank, step, missing), None]
        zeros = [x - x if i in missing else x for i, x in enumerate(drawn(comm.rank, step))]
        result = average(given, out=given if step % 2 else None)
        assert bits(given if step % 2 else result) == [*bits(control(zeros)), None]
    np.testing.assert_equal(average.state_dict()["state"], control.state_dict()["state"])
    assert bits(average.finish(given)) == [*bits(control.finish(zeros)), None]


@pytest.mark.parametrize("n", [3, 100_000])
def test_an_array_may_appear_on_one_rank(comm, n):
    average = Averager(comm)
    assert average((None, None)) == (None, None)
    assert np.isnan(average((np.full(n, np.nan), None))[0]).all()
    assert not average((np.ones(n), None), out=(np.ones(n), np.ones(2)))[1].any()
    given = np.full(n, 2.0 * comm.rank), None if comm.rank else np.full(2, comm.size, "f2")
    first, second = average(given, out=given)
    assert first is given[0]
    assert np.allclose(first, comm.size - 1)
    assert bits([second]) == bits([np.ones(2, "f2")])


@pytest.mark.medium
@pytest.mark.parametrize("options", [*MEANS[1:3], *MEANS[4:]], ids=str)
def test_a_later_array_loses_no_residual(comm, options):
    """The errors before the change are made up for, so the final error is unrelated to them."""
    average, errors = Averager(comm, **options), []
    for step in range(40):
        given = drawn(comm.rank, step, {1} if step < 3 or comm.rank else ())
        errors.append(average(given)[2] - comm.allreduce(given[2], "mean"))
    first = int(options == {"bits": 2})  # a quantizer keeps no residual of its first step
    for owed in sum(errors[first:3]), sum(errors[first:4]):
        assert abs(np.vdot(sum(errors[first:]), owed)) <= 0.2 * np.vdot(owed, owed) + 1e-6


@every_method
def test_resumes_bitwise_around_a_later_array(comm, options):
    steady, state = Averager(comm, **options), Averager(comm, **options).state_dict()
    for step, missing in enumerate([{1, 2}, {1}, {1}, (), {0, 1, 2}]):
        resumed, given = Averager(comm, **options), drawn(comm.rank, step, missing)
        resumed.load_state_dict(pickle.loads(pickle.dumps(state)))
        assert bits(resumed(given)) == bits(steady(given))
        state = resumed.state_dict()
        resumed.finish(given)
    steady.finish(given)


@every_gossip
def test_gossip_keeps_the_mean_when_an_array_appears(comm, options):
    gossip, own = Averager(comm, **options), drawn(comm.rank, 0)
    x = gossip(gossip([own[0], None, own[2]]))
    x = gossip.finish(gossip(gossip([x[0], own[1], x[2]])))
    for found, one in zip(x, own, strict=True):
        assert np.allclose(found, comm.allreduce(one, "mean"), atol=1e-5)


@pytest.mark.medium
def test_gossip_ends_if_an_array_appears_on_one_rank(world):
    with Communicator(world, check=False) as comm:
        gossip = Averager(comm, topology="ring")
        gossip(drawn(0, 0, {1}))
        with pytest.raises(RankFailed, match="like="):
            gossip.finish(gossip(drawn(0, 0, {1} if comm.rank else ())))


def test_later_arrays_must_agree(comm):
    average = Averager(comm)
    average([np.ones(2), None])
    with pytest.raises(ConfigError, match=r"\(1,\) .* on rank 0 and .*\(2,\) .* on rank 1"):
        average([np.ones(2), np.ones(1 + comm.rank)])
    assert average([np.ones(2), None])[1] is None


@pytest.mark.parametrize("options", [{}, GOSSIP[0]], ids=str)
def test_a_constant_none_costs_no_collective(comm, options):
    average, control, x = Averager(comm, **options), Averager(comm, **options), drawn(0, 0)
    average([*x, None]), control(x)
    assert collectives(comm, lambda: average([*x, None])) == collectives(comm, lambda: control(x))


@every_method
def test_complex_arrays_are_pairs_of_floats(comm, options):
    average, control = Averager(comm, **options), Averager(comm, **options)
    for step in range(3):
        real = drawn(comm.rank, step)
        given = [real[0].copy(), real[2].view("c8").copy("CCF"[step])]
        result = average(given, out=given if step else None)
        assert (result[1].dtype, result[1].shape) == ("c8", (70, 32))
        assert bits(result) == bits(control(real[::2]))
    average.finish(given), control.finish(real[::2])


def test_complex_scalars_keep_their_types(comm):
    def tree(x):
        return [1j * x, np.complex64(x + 1j), np.array(1j * x), np.full(2, 1j * x, ">c8"), 1.0]

    average = Averager(comm)
    assert repr(average(tree(2 * comm.rank))) == repr(tree(comm.size - 1))
    assert repr(average(tree(2 * comm.rank), out=tree(7))) == repr(tree(comm.size - 1))
    with pytest.raises(ConfigError, match=r"float64, expected \(\) and complex128"):
        average([np.float64(1), *tree(1)[1:]])


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_native_conversions_are_those_of_numpy(comm, dtype):
    every = np.random.default_rng(comm.rank).permutation(2**16).astype("u2").view(dtype)
    given = [every[:13], every[:0], every[13:]]
    with np.errstate(invalid="ignore"):
        expected = comm.allreduce(every.astype("f4"), "mean").astype(dtype).astype("f4")
    Averager(comm)(given, out=given)
    np.testing.assert_array_equal(every.astype("f4"), expected)


@every_mean
def test_samples_weight_the_ranks(comm, options):
    average, control = Averager(comm, **options), Averager(comm, **options)
    own, total = 3 * comm.rank + 1, sum(3 * rank + 1 for rank in range(comm.size))
    for step, samples in enumerate([own, (own, total), np.array(own)]):
        x = drawn(comm.rank, step)[2]
        x.flags.writeable = False
        assert np.array_equal(average(x, samples=samples), control(x * (own * comm.size / total)))
    found = average.finish(x * np.nan if comm.rank else x, samples=0 if comm.rank else 5)
    assert np.allclose(found, drawn(0, 2)[2])


def test_refuses_samples(comm):
    average = Averager(comm)
    for samples in -1, np.nan, "3", (3, 2), (1, 2, 3), (0, 0), 0, None if comm.rank else 1:
        with pytest.raises(ConfigError, match="samples"):
            average(np.ones(3), samples=samples)
    with pytest.raises(ConfigError, match="samples=2 and topology"):
        Averager(comm, topology="ring")(np.ones(3), samples=2)
    with pytest.raises(ConfigError, match="samples=2 and method='gossip'"):
        step_of(Averager(comm, method="gossip"), np.ones(3), samples=2)


@pytest.mark.medium
@every_method
def test_like_changes_no_result_and_lets_a_checkpoint_fill_in_the_state(comm, options):
    steady, early = Averager(comm, **options), Averager(comm, **options, like=drawn(9, 9))
    for step in range(4):
        x = drawn(comm.rank, step)
        assert bits(early(x)) == bits(steady(x))
        for one in steady, early:
            one.note_clipping(1 if step < 3 else 0.01)
    resumed = Averager(comm, **options, like=drawn(9, 9))
    resumed.load_state_dict(filled(resumed.state_dict(), steady.state_dict()))
    assert bits(resumed(x)) == bits(steady(x))
    for one in steady, early, resumed:
        one.finish(x)


def test_refuses_other_arrays_than_like(comm):
    with pytest.raises(ConfigError, match=r"like= has arrays of shape \(3,\) .* \(4,\)"):
        Averager(comm, like=np.ones(3))(np.ones(4))


@every_method
def test_an_emptied_state_is_not_loaded_in_silence(comm, options, caplog):
    saved, new = Averager(comm, **options), Averager(comm, **options)
    saved.finish(saved(drawn(0, 0)))
    emptied = filled(new.state_dict(), saved.state_dict())
    if options in ({}, {"bits": 4}, {"bits": 2}):
        new.load_state_dict(emptied)
        assert ("like=" in caplog.text) == bool(options)
    else:
        with pytest.raises(ConfigError, match=r"1 calls but no arrays.*like="):
            new.load_state_dict(emptied)
    caplog.clear()
    new.load_state_dict(emptied | {"arrays": []})
    assert ("like=" in caplog.text) == bool(options)


@pytest.mark.parametrize("options", [{}, {"bits": 1}, *GOSSIP], ids=str)
def test_the_state_of_a_single_rank(comm, options, caplog):
    with comm.split(comm.rank) as alone:
        (saved := Averager(alone, **options))(np.ones(5000))
    new = Averager(comm, **options)
    if "topology" in options:
        with pytest.raises(ConfigError, match=f"on 1 ranks, .* is now {comm.size}; .* without"):
            new.load_state_dict(saved.state_dict())
    else:
        new.load_state_dict(saved.state_dict())
        assert not caplog.text


@pytest.mark.parametrize("start", [0, 1, 3], ids=["the same memory", "overlapping", "apart"])
def test_a_matrix_is_averaged_into_any_output(comm, start):
    average, values = Averager(comm), np.arange(12.0).reshape(6, 2)
    for _ in range(2):
        memory = values + comm.rank
        out = average(memory[:3], out=memory[start : start + 3])
        np.testing.assert_allclose(out, values[:3] + (comm.size - 1) / 2)


def test_a_missing_number_counts_as_zero(comm):
    average = Averager(comm)
    average([np.ones(2), 1.0])
    assert average([np.ones(2), None if comm.rank else 6.0])[1] == pytest.approx(6 / comm.size)


@pytest.mark.parametrize(
    ("later", "text"),
    [([np.ones(2)], "keep the containers"), (np.ones(2, complex), "real as in the first call")],
)
def test_an_array_keeps_its_kind(later, text):
    average = Averager(SerialCommunicator())
    average({"w": np.ones(2)})
    with pytest.raises(ConfigError, match=text):
        average({"w": later})


def test_a_state_may_have_its_lists_as_flax_stores_them(comm):
    arrays = [np.full(500 + n, comm.rank + n, np.float32) for n in range(12)]
    old, new = (Averager(comm, density=0.1) for _ in range(2))
    old(arrays)
    state = pickle.loads(pickle.dumps(old.state_dict()))
    state["arrays"] = dict(sorted((str(n), one) for n, one in enumerate(state["arrays"])))
    new.load_state_dict(state)
    np.testing.assert_equal(new(arrays), old(arrays))


@pytest.mark.parametrize("as_of_0_7", [False, True])
def test_an_unused_averager_of_one_rank_can_be_pickled(as_of_0_7):
    used, new = (Averager(SerialCommunicator(), density=0.1) for _ in range(2))
    used(np.ones(3))
    if as_of_0_7:
        del new._engine
        new._loaded = used.state_dict()
    copy = pickle.loads(pickle.dumps(new))
    assert bool(copy.state_dict().get("arrays")) == as_of_0_7
    assert copy(np.arange(3.0)).tolist() == [0, 1, 2]
