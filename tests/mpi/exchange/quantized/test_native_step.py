"""The ways of a quantized step have the same bits: one native call, Python's, and segments."""

import pickle
import traceback
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed
from thread_counts import threads_on_short_loops

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.exchange import FewBits
from paropt_hpc.exchange.delta import references
from paropt_hpc.exchange.quantized import native_step, pipeline
from paropt_hpc.kernels import backend, delta

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.ranks(2, 3, gate=(6,)),
    pytest.mark.sanitized,
]

WORLD = MPI.COMM_WORLD
N = 9001
APART = tuple(range(WORLD.size))
UNEQUAL = 0, *[1] * (WORLD.size - 1)
IN_PAIRS = tuple(rank // 2 for rank in range(WORLD.size)) if WORLD.size > 2 else APART
DELTA_ENCODED = {"method": "quantized"}
each_dtype = pytest.mark.parametrize("dtype", ["f4", "f8"])
each_mean = pytest.mark.parametrize("options", [DELTA_ENCODED, {"bits": 4}, {"bits": 2}], ids=str)


@pytest.fixture(scope="module", params=sorted({APART, UNEQUAL, IN_PAIRS}), ids=str)
def comm(request):
    made = placed(WORLD, request.param[WORLD.rank])
    yield made
    made.free()


@cache
def drawn(*seed):
    return np.random.default_rng(seed).standard_normal(N)


def array(step, dtype, *, is_strided=False):
    """Return one that changes a little, with zeros and, in the fourth step, an overflow."""
    given = np.zeros(2 * N, dtype)[::2] if is_strided else np.zeros(N, dtype)
    given[300:] = (drawn(0, WORLD.rank) + np.roll(drawn(1, WORLD.rank), 37 * step) / 5)[300:]
    if (step, WORLD.rank) == (3, 1):
        given[5000] = np.inf
    return given


def outcome(comm, options, dtype, *, is_strided=False, looks=False):
    """Return the bytes of all means, of the last state, and of the traffic."""
    average = Averager(comm, **options)
    before = comm.traffic["swap"].bytes_sent
    means = []
    for step in range(7):
        given = array(step, dtype, is_strided=is_strided)
        means.append(average(given, out=given if step % 3 else None).tobytes())
        if looks:
            average.state_dict()
    sent = comm.traffic["swap"].bytes_sent - before
    return means, pickle.dumps(average.state_dict()), sent


def without_native_steps(monkeypatch):
    monkeypatch.setattr(native_step, "is_available", lambda *_: False)


@each_dtype
@each_mean
def test_each_rank_may_take_either_way(comm, monkeypatch, options, dtype):
    expected = outcome(comm, options, dtype)
    if WORLD.rank % 2:
        without_native_steps(monkeypatch)
    assert outcome(comm, options, dtype, is_strided=WORLD.rank > 1) == expected
    without_native_steps(monkeypatch)
    assert outcome(comm, options, dtype) == expected


@each_mean
def test_a_short_step_is_one_native_call(comm, monkeypatch, options):
    average = Averager(comm, **options)
    average(given := array(0, "f8"), out=given)
    calls = Counter()

    def counting(name, entry):
        return lambda *arguments: calls.update([name]) or entry(*arguments)

    transport = comm.transport
    for kind in "shortcuts", "entries":
        entries = getattr(transport, kind)
        names = "few_bits", "delta", "in_node", "post"
        counted = {name: counting(name, getattr(entries, name)) for name in names}
        monkeypatch.setattr(transport, kind, replace(entries, **counted))
    monkeypatch.setattr(delta, "apply", counting("apply", delta.apply))
    for step in 1, 2:
        average(given := array(step, "f8"), out=given)
    own = "delta" if options is DELTA_ENCODED else "few_bits"
    if transport.checks:  # Python must then see every call
        assert calls["post"] >= 2 or comm.node_rank > 0
    else:
        assert calls == {own: 2}


@each_mean
def test_an_emulated_link_charges_the_native_step(monkeypatch, options):
    monkeypatch.setenv("PAROPT_LINK", "10Gbit,1us")
    with Communicator(WORLD) as comm:
        average = Averager(comm, **options)
        average(given := np.ones(256 * 18))
        link = comm.transport.options.link
        charged = []
        with monkeypatch.context() as patch:
            patch.setattr(link.outgoing, "occupy", lambda seconds, _: charged.append(seconds) or 0)
            patch.delattr(pipeline.Pipeline, "run")
            before = comm.traffic.bytes_sent
            average(given)
        sent = comm.traffic.bytes_sent - before
    assert charged == [pytest.approx(link.seconds(sent, 1 + (WORLD.size > 2)))]


def test_the_architecture_page_has_the_files_of_a_step():
    stack = []
    with Communicator(WORLD, node_size=1, check=False) as comm:
        (average := Averager(comm, **DELTA_ENCODED))(given := np.ones(40_000))
        tracing = replace(
            comm.transport.fast, delta=lambda *_: stack.extend(traceback.extract_stack())
        )
        comm.transport.shortcuts = tracing
        average(given, out=given)
    files = (one.filename.partition("/paropt_hpc/")[2] for one in stack)
    page = (Path(__file__).parents[4] / "docs/design/architecture.md").read_text(encoding="utf-8")
    listing = page.partition("the call stack")[2].split("```")[1]
    named = [word for word in listing.split() if word.endswith(".py")]
    assert named == [
        one for one in dict.fromkeys(files) if one.startswith(("averaging", "exchange"))
    ]


def test_float64_is_rounded_as_float32_is(comm, monkeypatch):
    def means(dtype):
        average = Averager(comm, bits=4)
        return [average(array(step, "f8").astype(dtype)).astype("f8").tobytes() for step in (0, 1)]

    assert means("f8") == means("f4")
    without_native_steps(monkeypatch)
    assert means("f8") == means("f4")


def test_an_exchange_takes_wide_floats_in_any_layout(comm):
    found = []
    for dtype, is_strided in (
        ("f4", False),
        ("f8", False),
        ("f8", True),
        (">f8", False),
        ("g", False),
    ):
        exchange = FewBits(comm, 4)
        exchange.start(N, np.dtype(dtype))
        exchange.finish(given := array(0, dtype, is_strided=is_strided))
        found.append(given.tolist())
    assert found == found[:1] * 5


def test_top_k_sees_an_overflow_of_float16_inside_a_quantized_block(comm):
    average = Averager(comm, method="topk")
    given = np.where(np.arange(N) % 64 > 0, 65504 * np.cos(np.arange(N) / 20), 1).astype("f2")
    average(0 * given)  # the first mean is too accurate to overflow
    steps = [(np.isinf(average(given)).any(), average._method.bad_steps.was_bad) for _ in range(3)]
    assert set(steps) - {(False, False)} == {(True, True)}


@each_dtype
def test_segments_with_late_messages_change_no_bit(comm, monkeypatch, dtype):
    whole = outcome(comm, DELTA_ENCODED, dtype)
    monkeypatch.setattr(pipeline, "_MIN_ROWS", 2)
    assert outcome(comm, DELTA_ENCODED, dtype, looks=True) == whole
    if WORLD.rank == 1:
        monkeypatch.setenv("PAROPT_BACKEND", "reference")
    assert outcome(comm, DELTA_ENCODED, dtype, is_strided=True) == whole


@each_dtype
@each_mean
def test_groups_of_segments_on_unequal_threads_change_no_bit(comm, monkeypatch, options, dtype):
    whole = outcome(comm, options, dtype)
    monkeypatch.setattr(pipeline, "_MIN_ROWS", 1)
    with threads_on_short_loops((3, 1, 5)[WORLD.rank % 3]):
        assert outcome(comm, options, dtype, is_strided=WORLD.rank == 2) == whole
        if WORLD.rank == 1:
            monkeypatch.setenv("PAROPT_BACKEND", "reference")
            backend.implementation.cache_clear()
        assert outcome(comm, options, dtype) == whole


def test_a_long_step_has_no_pass_for_the_copies_alone(comm, monkeypatch):
    monkeypatch.setattr(pipeline, "_MIN_ROWS", 2)
    passes = []
    average = Averager(comm, **DELTA_ENCODED)
    average(array(0, "f8"))  # which primes them
    monkeypatch.setattr(references.ReferenceVectors, "_apply_messages", lambda *_: passes.append(1))
    for step in range(3):
        mean = average(array(step, "f8"))
    exact = WORLD.allreduce(array(2, "f8")) / WORLD.size
    assert np.linalg.norm(mean - exact) < 0.1 * np.linalg.norm(exact)
    assert not passes or comm.node_ranks[0] != comm.rank  # such a rank may have no share


def test_a_state_resumes_in_segments(comm, monkeypatch):
    monkeypatch.setattr(pipeline, "_MIN_ROWS", 2)
    first, second = (Averager(comm, **DELTA_ENCODED) for _ in "12")
    for step in range(7):
        if step in (2, 4):  # the latter follows the overflow
            second.load_state_dict(first.state_dict())
        mean = first(array(step, "f8"))
        if step >= 2:
            assert second(array(step, "f8")).tobytes() == mean.tobytes()
