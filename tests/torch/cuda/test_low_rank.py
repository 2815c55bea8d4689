"""A rank on our CUDA kernels stays bitwise identical with ranks on CPUs."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch
from few_bits_cases import DTYPES
from suite_grids import mostly_slow
from top_k_ranks import MODELS, Ranks, assert_same_bits, layout_of, training

from paropt_hpc.errors import MessageError
from paropt_hpc.exchange.low_rank.bit_budget import DENSE, Layout, Stack
from paropt_hpc.exchange.low_rank.codec import Codec
from paropt_hpc.exchange.low_rank.numpy_backend import Operations
from paropt_hpc.exchange.low_rank.reducer import LowRankChunk, Mirror
from paropt_hpc.exchange.low_rank.schedule import Schedule
from paropt_hpc.torch.compression.cuda import codec as cuda_codec

pytestmark = pytest.mark.filterwarnings("ignore:invalid value", "ignore:overflow")


@pytest.mark.parametrize(
    ("shapes", "size", "dtype", "late"),
    mostly_slow(
        [
            *((MODELS["odd"], 2, dtype, True) for dtype in DTYPES),
            (MODELS["odd"], 7, np.float32, False),
            (MODELS["many"], 4, np.float32, True),
            (MODELS["vectors"], 3, np.float32, True),
            ([(260, 515)], 3, np.float32, True),
            ([(4, 4097), (2100, 9), (128, 128), (3, 64, 65)], 2, np.float32, False),
        ],
        but=[0],
    ),
)
def test_means_and_states_of_a_training(ops, driver, shapes, size, dtype, late):
    case = shapes, size, dtype, late
    launches = driver["launches"].value
    for found, expected in zip(training(*case, device=ops), training(*case), strict=True):
        assert_same_bits(found, expected)
    assert driver["launches"].value > launches


def states_of_three_chunks(ops):
    layouts = [layout_of(MODELS[name], 1) for name in ("odd", "vectors", "many")]
    chunks = [LowRankChunk(Mirror(), ops, one) for one in layouts]
    rng = np.random.default_rng(0)
    for number, used in enumerate([(0, 1, 2), (0, 1, 2), (2, 0)], 1):
        for i in used:
            gradient = ops.placed(rng.standard_normal(layouts[i].entries(), np.float32))
            chunks[i].average([gradient], Schedule(layouts, 1, 0).step(number))
        for i in used:
            chunks[i].exchange_late()
    return [array for one in chunks for array in one.state().values()]


def assert_states_of_the_cpu(ops):
    pairs = zip(states_of_three_chunks(ops), states_of_three_chunks(Operations()), strict=True)
    for found, expected in pairs:
        assert_same_bits(found, expected)


@pytest.mark.parametrize(("room", "launches"), [(cuda_codec.MAX_JOINT_WORKSPACE, 3), (1, 6)])
def test_the_bases_of_as_many_chunks_as_fit_move_in_one_launch(ops, monkeypatch, room, launches):
    launched, launch = [], ops.launch

    def noting(call, blocks, *names):
        launched.extend(names if blocks else ())
        launch(call, blocks, *names)

    monkeypatch.setattr(ops, "launch", noting)
    monkeypatch.setattr(cuda_codec, "MAX_JOINT_WORKSPACE", room)
    assert_states_of_the_cpu(ops)
    assert launched.count("follow") == launches


def test_a_lack_of_memory_for_the_bases_loses_neither_them_nor_the_late_entries(ops, monkeypatch):
    layout, complete, states = layout_of(MODELS["odd"], 1), ops.complete, []

    def without_memory(codec):
        with monkeypatch.context() as patch:
            patch.setattr(ops, "empty", Mock(side_effect=MemoryError))
            complete(codec)

    for at_the_end in without_memory, complete:
        chunk = LowRankChunk(Mirror(), ops, layout)
        gradient = np.random.default_rng(0).standard_normal(layout.entries(), np.float32)
        step = Schedule([layout], 1, 0).step(1)._replace(is_late=True, searches=False)
        chunk.average([ops.placed(gradient)], step)
        with monkeypatch.context() as patch:
            patch.setattr(ops, "complete", at_the_end)
            chunk.exchange_late()
        states.append(chunk.state())
    assert "late" in states[0]
    for name, expected in states[1].items():
        assert_same_bits(states[0][name], expected)


def sparse_only(ops, n, kept):
    """Return the residual, the codec and a format, for a row whose records are the second shard."""
    arrays = Codec(ops, Layout([Stack((0,), 1, n, 0, 0)], []))
    codec, bounds = arrays.fastest(), [[0, 0, 0]] * 3 + [[0, 0, -(-n // 4096)]]
    return arrays.residual.values, codec, codec.format(bounds, DENSE._replace(kept=kept))


@pytest.mark.parametrize("seed", range(24))
def test_records_of_any_length_and_density_also_with_damaged_bytes(ops, seed):
    rng = np.random.default_rng(seed)
    n, kept = int(2 ** rng.uniform(0, 14)), min(int(2 ** rng.uniform(0, 13)), 4096)
    kinds = rng.integers(-2, 3, n) * -1.0, rng.standard_normal(n), rng.standard_normal(n) ** 7
    values = np.float32(kinds[seed % 3] * 10.0 ** rng.choice([-42, 0, 0, 30]))
    flips, results = rng.integers(1 << 20, size=seed % 4), []
    for own in ops, Operations():
        residual, codec, form = sparse_only(own, n, kept)
        residual[:], data = own.placed(values), own.zeros((3, form.sizes[1]), "uint8")
        codec.pack(form, None, data[0])
        for bit in flips.tolist():
            data[0, bit // 8 % form.sizes[1]] ^= 1 << bit % 8
        try:
            codec.combine(form, 1, data[:2].reshape(-1), data[2])
            results.append([data, residual] if getattr(codec, "_intact", True) else [])
        except MessageError:
            results.append([])
    for found, expected in zip(*results, strict=True):
        assert_same_bits(found, expected)


def test_a_damaged_message_stops_the_device(ops):
    arrays = Codec(ops, layout_of([(64, 64)], 1))
    codec, bounds = arrays.fastest(), [[0, len(one.starts) - 1] for one in arrays.streams]
    form = codec.format(bounds, DENSE._replace(kept=100))
    with pytest.raises(RuntimeError, match="is damaged"):
        codec.decode(
            (form, ops.zeros(form.sizes[0], "uint8") + 255), None, 2, 1, [torch.ones(4096)]
        )


def test_an_unequal_state_stops_the_device(ops):
    ranks = Ranks(2, device=ops)
    ranks.means[1].state()["0 rows basis"][0, 0, 0] += 1e-6
    with pytest.raises(RuntimeError, match="unequal mean gradients"):
        ranks.step(np.ones((2, ranks.n)))
    assert not ranks.means[1]._codec._equal
