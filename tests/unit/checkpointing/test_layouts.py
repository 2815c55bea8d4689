"""Arrays keep their order in memory."""

import json
from itertools import permutations

import numpy as np
import pytest
from lone_checkpoints import alone, restored, save_as_ranks

from paropt_hpc import Checkpointer
from paropt_hpc.checkpointing import serialize
from paropt_hpc.checkpointing.serialize import described
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.runs import Checkpoints

C, FORTRAN, MIXED = (0, 1, 2), (2, 1, 0), (1, 2, 0)


def laid_out(order, shape=(2, 3, 4)):
    values = np.arange(np.prod(shape), dtype=float).reshape(shape)
    return values.transpose(order).copy().transpose(np.argsort(order))


def facts(arrays):
    return [(one.strides, one.tolist()) for one in arrays]


@pytest.mark.parametrize("shape", [(2, 3, 4, 5), (2, 1, 4, 1)])
def test_every_permutation_returns(tmp_path, shape):
    state = [laid_out(order, shape) for order in permutations(range(4))]
    with alone(tmp_path) as own:
        own.save(state)
    assert facts(restored(tmp_path, [np.zeros(shape)] * 24)) == facts(state)
    assert facts(Checkpointer.read_ranks(tmp_path)[0]) == facts(state)


def test_a_view_returns_without_gaps_and_numpy_reads_fortran_order(tmp_path):
    state = [laid_out(FORTRAN)[:, 1:], laid_out(MIXED)[::-1, ::2], np.broadcast_to([1, 2], (3, 2))]
    save_as_ranks(tmp_path, [state])
    wanted = [state[0].copy("K"), state[1].copy("K"), state[2].copy()]
    assert facts(restored(tmp_path, None)) == facts(wanted)
    with np.load(tmp_path / "step-00000001/rank-00000.npz") as file:
        assert np.array_equal(file["state[0]"], state[0])


@pytest.mark.parametrize("order", [C, FORTRAN, MIXED])
def test_the_hash_is_that_of_c_order(order):
    array = laid_out(order, (2, 300, 301))
    assert described(array, "").value == described(array.copy("C"), "").value


@pytest.mark.parametrize("size", [1, 512, 513, serialize.BLOCK + 600])
def test_the_hash_notices_any_entry_and_the_length(size):
    versions = [np.zeros(size), np.zeros(size + 1), np.zeros(size + 512)]
    for places in {(0,), (size // 2,), (size - 1,), tuple({0, size // 2})}:
        for value in -0.0, 5e-324, 1.0:
            versions.append(np.zeros(size))
            versions[-1][list(places)] = value
    assert len({described(one, "").value for one in versions}) == len(versions)


@pytest.mark.parametrize("dtype", ["<f2", ">f2", "bfloat16", "f4", "c16"])
def test_only_nans_are_counted(dtype):
    array = np.array([np.nan, -np.nan, np.inf, -np.inf, -6e4, 0]).astype(dtype)
    assert described(array, "").nans == 2


@pytest.mark.parametrize(
    ("shape", "lengths"),
    [((3, 4), [12]), ((7, 3), [12, 9]), ((2, 1, 13), [8, 6, 12]), ((25,), [7, 6, 12])],
)
def test_short_tiles_cover_an_array_alike_in_any_order(monkeypatch, shape, lengths):
    monkeypatch.setattr(serialize, "BLOCK", 12)
    monkeypatch.setattr(serialize, "_MAX_ROWS", 2)
    array = laid_out(range(len(shape))[::-1], shape)
    tiles = list(serialize.tiles(array))
    assert [len(one) for one in tiles] == lengths
    assert sorted(np.concatenate(tiles)) == [*range(array.size)]
    np.testing.assert_equal(tiles, list(serialize.tiles(array.copy("C"))))


@pytest.mark.parametrize("dtype", ["i1", "f8"])
def test_the_orders_of_views(dtype):
    array = np.zeros((2, 3, 4), dtype)
    views = [array, array.T, array[:, :1], array[:1], array[..., ::2], array[0, :2, :2].T]
    views += [array[0, :, None], array[0, 0, ::2], array[0, :1].T]
    assert [*map(serialize.is_c_contiguous, views)] == [one.flags.c_contiguous for one in views]
    assert serialize.order_of(array[0].T) == (1, 0)
    assert serialize.order_of(array.T[:0]) == ()
    assert serialize.order_of(np.broadcast_to(array[0, 0], (2, 4))) == ()


@pytest.mark.parametrize(
    ("given", "result", "wanted"),
    [
        (laid_out(FORTRAN, (5, 3, 4)), C, FORTRAN),
        (laid_out(FORTRAN, (1, 1, 4)), C, FORTRAN),
        (laid_out(FORTRAN, (3, 3, 4))[1:-1], C, FORTRAN),
        (np.zeros((3, 4))[None], C, C),
        (laid_out(MIXED), C, MIXED),
        (laid_out(C), FORTRAN, FORTRAN),
        (laid_out(FORTRAN), MIXED, MIXED),
        (np.zeros((2, 2), order="F"), C, C),
        (0.0, MIXED, MIXED),
        (None, FORTRAN, FORTRAN),
    ],
)
def test_the_order_of_a_redistributed_array(tmp_path, given, result, wanted):
    save_as_ranks(tmp_path, [0, 0])
    found = restored(tmp_path, given, lambda _: laid_out(result))
    assert facts([found]) == facts([laid_out(wanted)])


def test_version_2_has_a_flag_and_entries_in_c_order(tmp_path):
    array = laid_out(FORTRAN, (20, 30, 40))
    index = {
        "version": 2,
        "run": [None, "json", "[1, 2, 0, false, true]", "", [], False, 0, "", "", ""],
        "state": [0, "array", "hash", "float64", array.shape, True, 0, "numpy", "", ""],
    }
    part = {"state": array, "index": np.frombuffer(json.dumps(index).encode(), np.uint8)}
    Checkpoints(tmp_path, SerialCommunicator()).save(
        1, {}, {"rank-00000": part, "rank-00001": part}
    )
    found = [restored(tmp_path, None, divide) for divide in (None, lambda saved: saved[1])]
    assert facts(found) == facts([array] * 2)


@pytest.mark.torch
@pytest.mark.medium
@pytest.mark.parametrize("shape", [(6, 4, 3, 3), (6, 4, 1, 1), (6, 1, 3, 3)])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_channels_last(tmp_path, shape, dtype):
    import torch

    plain = torch.randn(shape).to(getattr(torch, dtype))
    tensor = plain.clone(memory_format=torch.channels_last)
    save_as_ranks(tmp_path, [tensor] * 2)
    for arguments in [None], [plain], [tensor, lambda _: plain]:
        found = restored(tmp_path, *arguments)
        assert (found.stride(), found.tolist()) == (tensor.stride(), tensor.tolist())
