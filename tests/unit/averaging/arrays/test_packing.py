"""The native description of arrays equals the copies of NumPy, in any layout."""

from copy import deepcopy

import numpy as np
import pytest
from ml_dtypes import bfloat16
from numpy.lib.stride_tricks import as_strided

from paropt_hpc.averaging.arrays.packing import Packing
from paropt_hpc.kernels import backend, nonfinite
from paropt_hpc.kernels.array_list import copy_vector, is_list, on_plain, on_vector

pytestmark = pytest.mark.sanitized

LENGTHS = [0, 1, 1, 2, 3, 3, 7, 8, 9, 17, 40, 300, 700]
DTYPES = [["f4"], ["f8"], ["f4", "f2", bfloat16], ["f8", "f4", "f2", bfloat16]]


@pytest.fixture(params=[1, 3], ids="{} threads".format)
def native(request):
    module = backend.native_module()
    before = module.isa(), module.openmp_threads(), module.entries_per_thread()
    module.set_openmp_threads(request.param)
    module.set_entries_per_thread(500)
    yield module
    module.set_isa(before[0])
    module.set_openmp_threads(before[1])
    module.set_entries_per_thread(before[2])


def laid_out(random, shape, dtype):
    """Return random values with permuted axes, of which some have gaps or run backward."""
    order = random.permutation(len(shape)) if random.random() < 0.7 else np.arange(len(shape))
    steps = random.choice([1] * 8 + [2, -1], len(shape))
    whole = random.standard_normal([shape[i] * abs(steps[i]) for i in order])
    whole = np.array(whole, dtype).transpose(np.argsort(order))
    return whole[(*(slice(None, None, step) for step in steps), ...)]


def drawn_call(seed):
    """Return the arguments of `pack`."""
    random, given, out = np.random.default_rng(seed), [], []
    dtypes, count = DTYPES[random.integers(4)], random.integers(1, 6)
    while len(given) < count:
        shape, dtype = random.choice(LENGTHS, random.integers(5)), dtypes[len(given) % len(dtypes)]
        if shape.prod() > 60_000:
            continue
        one, other = laid_out(random, shape, dtype), laid_out(random, shape, dtype)
        given.append(one)
        out.append([one, other, other, np.flip(one) if one.ndim else one][random.integers(4)])
        if random.random() < 0.1:  # tied weights
            given.append(one)
            out.append(out[-1])
    out = [None, given, out][random.integers(3)]
    if out is None and random.random() < 0.2:
        given[0] = as_strided(given[0], strides=[0] * given[0].ndim)
    return given, out, random.choice([1, 1, 0.3, 0]).item()


def changed(vector):
    at = 0
    for part in vector.views() if is_list(vector) else [vector]:
        part += np.arange(at, at := at + part.size) % 13 / 7


@pytest.mark.parametrize(
    "seeds", [range(50), pytest.param(range(50, 2400), marks=pytest.mark.slow)]
)
def test_random_layouts(native, seeds):
    for seed in seeds:
        native.set_isa(native.isas()[seed % len(native.isas())])
        packing = Packing(given := drawn_call(seed)[0], [""] * len(given))
        if seed % 2:
            random = np.random.default_rng(seed)
            packing.arrange([tuple(random.permutation(one.ndim).tolist()) for one in given])
        vector, _, unpack = packing._pack_by_numpy(*drawn_call(seed))
        read = vector.copy()
        changed(vector)
        expected = [(one.dtype, one.shape, one.tobytes()) for one in unpack()]
        packing.room()[:] = np.nan
        packing._pack_by_numpy = None  # the kernels must take all of these
        source, target, unpack = packing.pack(*drawn_call(seed), copy=seed % 7 == 0)
        assert copy_vector(source, np.empty_like(read)).tobytes() == read.tobytes(), seed
        places = np.arange(0, read.size, 97)
        assert source.take(places).tobytes() == read[places].tobytes(), seed
        (on_plain if seed % 3 else on_vector)(changed, source, target)
        assert [(one.dtype, one.shape, one.tobytes()) for one in unpack()] == expected, seed


@pytest.mark.parametrize("dtype", ["f2", bfloat16])
@pytest.mark.parametrize("wide", ["f4", "f8"])
def test_values_beside_every_tie_round_to_the_nearest_even(dtype, wide):
    with np.errstate(all="ignore"):
        exact = np.arange(2**15, dtype="u2").view(dtype).astype(wide)
        exact = exact[np.isfinite(exact)]
        ties = exact + np.diff(exact, append=2 * float(exact[-1]) - float(exact[-2])) / 2
        ties = ties.astype(wide)
        values = np.r_[ties, np.nextafter(ties, 0), -np.nextafter(ties, np.inf)]
        arrays = [np.zeros(values.size, dtype), np.zeros(0, wide)]
        copy_vector(values, Packing(arrays, ["", ""]).pack(arrays, arrays)[1])
    # Not by `astype`: before 0.7, ml_dtypes rounds a double twice.
    below = np.arange(ties.size)
    expected = np.r_[below + below % 2, below, (below + 1) | 0x8000]
    assert np.array_equal(arrays[0].view("u2"), expected)


def test_only_overlaps_and_wide_transposed_arrays_take_room():
    def takes_room(*arrays):
        (packing := Packing(arrays := list(arrays), [""] * len(arrays))).pack(arrays, arrays, 0.5)
        return packing.room.cache_info().currsize

    narrow = np.ones((50, 3000), "f4").T
    assert not takes_room(narrow, np.ones(9, "f2"), np.ones(99, "f4")[::3])
    assert takes_room(narrow, narrow)
    assert takes_room(narrow.copy().T)
    assert not takes_room(np.ones((40_000, 3), "f4").T)
    assert takes_room(np.ones((40_000, 4), "f4").T)


@pytest.mark.parametrize("shape", [(2, 257), (3, 40_000), (7, 9, 4001), (2, 5, 300), (11, 600)])
@pytest.mark.parametrize("dtype", ["f4", "f2"])
def test_a_few_long_rows_that_are_interleaved(native, shape, dtype):
    values = np.random.default_rng(0).standard_normal(shape).astype(dtype)
    given, out = [np.asfortranarray(values)], [np.zeros(shape, dtype, "F")]
    source, target, unpack = Packing(given, [""]).pack(given, out, 2)
    vector = copy_vector(source, np.empty(values.size, "f4"))
    assert np.array_equal(vector, 2 * values.ravel())
    copy_vector(vector, target)
    assert np.array_equal(unpack()[0], 2 * values)


@pytest.mark.parametrize("order", [(0,), (1, 1), (0, 2), (-1, 0), (2, 1, 0)])
def test_the_kernels_refuse_an_order_that_is_no_permutation(order):
    with pytest.raises(ValueError, match="each axis once"):
        Packing([np.ones((2, 3))], [""]).arrange([order])


@pytest.mark.parametrize("stride", [1, 64])
@pytest.mark.parametrize("value", [1, 7e4, np.nan, -np.inf])
def test_the_worst_entry_is_that_of_the_reference(native, monkeypatch, stride, value):
    limits, vectors = [(100, np.inf), (2900, 65520.0)], np.zeros((5, 3000), "f4")
    vectors[range(5), [0, 99, 100, 128, 2999]] = value
    found = [nonfinite.worst_entry(one, limits, stride) for one in vectors]
    monkeypatch.setattr(nonfinite, "native_module", lambda: None)
    assert found == [nonfinite.worst_entry(one, limits, stride) for one in vectors]
    assert any(found) == (value != 1)


def test_a_kept_loss_keeps_no_gradient_alive():
    loss, _ = Packing(arrays := [np.ones(()), np.ones(9000)], ["", ""]).pack(arrays, None)[2]()
    assert loss.flags.owndata


def test_a_copy_has_its_own_room():
    packing = Packing(arrays := [np.ones(3), np.ones(2, "f4")], ["", ""])
    source = deepcopy(packing).pack(arrays, arrays, 2)[0]
    assert source.tolist() == [2] * 5
    assert not np.shares_memory(source, packing.room())
