"""Arrays whose axes have one order on all ranks get the steps of their C-ordered transposes."""

import pickle
import sys
from contextlib import closing
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
from checkpoint_states import first_ranks
from placed_ranks import placed
from whole_step import PLAIN

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.averaging import state as states
from paropt_hpc.averaging.arrays import packing
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3), pytest.mark.sanitized]

SHAPES = {"field": (23, 19, 17), "waves": (31, 1, 14), "tensor": (3, 4), "weights": (6, 9, 5, 3)}
ORDERS = {"field": (2, 1, 0), "waves": (2, 1, 0), "tensor": (1, 0), "weights": (0, 2, 3, 1)}
AS_SAVED = {f"[{name!r}]": order for name, order in ORDERS.items()} | {"['waves']": (2, 1, 0, 3)}
METHODS = [{}, *({"method": name} for name in ("quantized", "topk")), PLAIN]
each_method = pytest.mark.parametrize("options", METHODS, ids=str)
on_two_ranks = pytest.mark.ranks(2)
on_five_nodes_too = pytest.mark.ranks(2, 3, 6)


@pytest.fixture
def comm(world):
    """Two, three or five nodes."""
    with placed(world, min(world.rank, 4)) as made:
        yield made


def in_order(array, order, ghosts=0):
    """Return a copy whose axes lie in this order, amid so many cells on each side."""
    whole = np.ascontiguousarray(np.pad(array.transpose(order), ghosts))
    inner = whole[tuple(slice(ghosts, n - ghosts) for n in whole.shape)]
    return inner.transpose(np.argsort(order))


def drawn(rank, step):
    random = np.random.default_rng([rank, step])
    found = {name: random.standard_normal(shape) for name, shape in SHAPES.items()}
    return found | {"waves": found["waves"] + 1j * random.standard_normal(SHAPES["waves"])}


def ordered(arrays, ghosts=0):
    return {name: in_order(one, ORDERS[name], ghosts) for name, one in arrays.items()}


def transposed(arrays):
    return {name: one.transpose(ORDERS[name]).copy() for name, one in arrays.items()}


def in_place(call, arrays):
    return call(arrays, out=arrays)


def same(first, second):
    return all(first[name].tobytes() == second[name].tobytes() for name in first | second)


def orders_of(average):
    return states.outline(average.state_dict()).orders


@on_five_nodes_too
@each_method
@pytest.mark.parametrize("has_reference", [False, pytest.param(True, marks=pytest.mark.medium)])
def test_later_layouts_do_not_change_a_bit(comm, options, has_reference, monkeypatch):
    average, plain = Averager(comm, **options), Averager(comm, **options)
    if has_reference and comm.rank == 1:
        monkeypatch.setattr(packing, "backend", SimpleNamespace(name=lambda: "reference"))
    for step in range(6):
        values = drawn(comm.rank, step)
        ours, theirs = (average.finish, plain.finish) if step == 4 else (average, plain)
        expected = theirs(transposed(values))
        given = values if step > 1 and (step + comm.rank) % 2 else ordered(values, comm.rank % 2)
        out = [given, None, drawn(0, 0), None, given, ordered(drawn(0, 0))][step]
        found = ours(given, out=out)
        assert out is not None or all(one.flags.c_contiguous for one in found.values())
        # Short arrays are summed beside the vector, in C order.
        assert np.allclose(found.pop("tensor"), expected.pop("tensor").T, rtol=0, atol=1e-14)
        assert same(transposed(found), expected), step
    assert orders_of(average) == AS_SAVED


@on_five_nodes_too
def test_the_mean_is_right_whatever_the_layouts(comm):
    weights = 1 + np.arange(comm.size)
    for others_agree in True, False:
        is_odd = not others_agree and comm.rank == comm.size - 1
        average = Averager(comm)
        for step in range(2):
            given = drawn(comm.rank, step)
            given = given if is_odd else ordered(given)
            found = average(given, out=None if step else given, samples=1 + comm.rank)
            everyone = [drawn(rank, step) for rank in range(comm.size)]
            for name, mean in found.items():
                assert np.allclose(mean, np.average([x[name] for x in everyone], 0, weights))
        assert orders_of(average) == (AS_SAVED if others_agree else {})


@on_two_ranks
@each_method
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_a_step_in_place_takes_the_way_of_c_order(comm, options, dtype):
    def calls_for(array):
        average, calls = Averager(comm, **options), []
        in_place(average, array)
        vectors = average._engine.describe(array, array, 1.0, False)[:3]
        assert vectors[0] is vectors[1]
        assert (vectors[0].ctypes.data, vectors[2]) == (array.ctypes.data, None)
        sys.setprofile(lambda frame, event, _: calls.append((event, frame.f_code)))
        try:
            in_place(average, array)
        finally:
            sys.setprofile(None)
        return [(event, code) for event, code in calls if "averaging" in code.co_filename]

    array = drawn(comm.rank, 0)["field"].astype(dtype)
    assert calls_for(np.asfortranarray(array)) == calls_for(array)


@on_two_ranks
@pytest.mark.parametrize("options", [{"bits": 1}, {"method": "quantized", "bits": 1}], ids=str)
def test_what_keeps_c_order(comm, options):
    average, plain = Averager(comm, **options), Averager(comm, **options)
    assert same(in_place(average, ordered(drawn(comm.rank, 0))), plain(drawn(comm.rank, 0)))
    assert not orders_of(average)


@on_two_ranks
@each_method
def test_a_first_call_with_new_results_expects_their_order_later(comm, options):
    average = Averager(comm, **options)
    average(ordered(drawn(comm.rank, 0)))
    assert not orders_of(average)
    average = Averager(comm, **options)
    average(ordered(drawn(comm.rank, 0)), out=drawn(comm.rank, 0))
    assert not orders_of(average)


@each_method
@pytest.mark.parametrize(("before", "after"), [(ordered, dict), (dict, ordered)])
def test_a_state_keeps_its_order(comm, options, before, after):
    first = Averager(comm, **options)
    in_place(first, before(drawn(comm.rank, 0)))
    second = Averager(comm, **options, like=after(drawn(0, 0)))
    second.load_state_dict(pickle.loads(pickle.dumps(first.state_dict())))
    for step in 1, 2:
        expected = in_place(first, before(drawn(comm.rank, step)))
        assert same(in_place(second, after(drawn(comm.rank, step))), expected)
    assert orders_of(second) == (AS_SAVED if before is ordered else {})


@on_two_ranks
@pytest.mark.parametrize(("like", "given"), [(ordered, dict), (dict, ordered)])
def test_a_template_has_no_order(comm, like, given):
    average = Averager(comm, method="quantized", like=like(drawn(0, 0)))
    assert not orders_of(average)
    average.load_state_dict(average.state_dict())
    in_place(average, given(drawn(comm.rank, 0)))
    assert orders_of(average) == (AS_SAVED if given is ordered else {})


@pytest.mark.parametrize("options", METHODS[:3], ids=str)
def test_none_has_no_vote_and_a_late_array_changes_no_other_order(comm, options):
    average, plain = Averager(comm, **options), Averager(comm, **options)
    for step in range(3):
        values = drawn(comm.rank, step)
        del values["tensor"]
        missing = dict.fromkeys(["weights"] if step == 0 or comm.rank else [])
        missing |= dict.fromkeys(["waves"] if comm.rank == 0 else [])
        given = ordered(values) | ({"field": values["field"]} if step else {})
        expected = plain(transposed(values) | missing)
        found = in_place(average, given | missing)
        assert step == 0 or same(transposed(found), expected)
    assert orders_of(average).items() == AS_SAVED.items() - {("['tensor']", (1, 0))}


@pytest.mark.medium
@pytest.mark.ranks(3)
@pytest.mark.parametrize("options", METHODS[1:3], ids=str)
def test_a_checkpoint_keeps_the_order_on_fewer_ranks(world, folder, options):
    def job(size, name, layout):
        with first_ranks(world, size) as ranks:
            if ranks is None:
                return {}
            average = Averager(ranks, **options, hierarchical=False)
            with closing(Checkpointer(folder / name, average)) as checkpointer:
                step = checkpointer.restore(0)
                means = [in_place(average, layout(drawn(ranks.rank, step + i))) for i in range(3)]
                checkpointer.step(step + 3)
                checkpointer.save()
            return {name: one for name, one in means[0].items() if name != "tensor"}

    job(world.size, "ours", ordered)
    job(world.size, "plain", transposed)
    found = job(world.size - 1, "ours", dict)
    assert same(transposed(found), job(world.size - 1, "plain", transposed))


@on_two_ranks
def test_states_that_do_not_fit_are_refused_and_kept(comm):
    average = Averager(comm, method="quantized")
    in_place(average, ordered(drawn(comm.rank, 0)))
    state = average.state_dict()
    line, *others = state["arrays"]
    assert line.endswith("(23, 19, 17) and float64, with its axes in the order (2, 1, 0)")
    with pytest.raises(ConfigError, match="expected each axis once"):
        average.load_state_dict(state | {"arrays": [line.replace("1, 0)", "1, 1)"), *others]})
    own = line.replace("(2, 1, 0)", "(1, 2, 0)") if comm.rank else line
    average.load_state_dict(state | {"arrays": [own, *others]})
    with pytest.raises(ConfigError, match=r"same run, got arrays\['field'\] with its axes in"):
        average(drawn(comm.rank, 1))
    assert average.state_dict()["arrays"][0] == own


@on_two_ranks
def test_a_copy_keeps_the_order():
    average = Averager(SerialCommunicator())
    in_place(average, ordered(drawn(0, 0)))
    copy = deepcopy(average)
    assert same(copy(ordered(drawn(0, 1))), drawn(0, 1))
    assert orders_of(copy) == AS_SAVED
