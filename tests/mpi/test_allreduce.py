"""Every algorithm, type and size against a result that every rank computes locally."""

import os
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.dense_reducer import ALL_DTYPES, has_kernel
from paropt_hpc.comm.allreduce.ring_allreduce import OPS
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.buffers import DTYPES
from paropt_hpc.errors import CollectiveMismatch, ConfigError

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.ranks(2, gate=(1, 3, 4)),
    pytest.mark.collective,
    pytest.mark.sanitized,
]

FLOATS = DTYPES[:4]
SPECIAL = [np.nan, -np.nan, np.inf, -np.inf, 0.0, -0.0, 1.0, -1.0, 6e-8]
# How a communicator is made, and the algorithm: a hierarchy needs nodes, which node_size makes.
WAYS = {
    "mpi": ({}, "mpi"),
    "ring": ({}, "ring"),
    "recursive_doubling": ({}, "recursive_doubling"),
    "shared": ({}, "shared"),
    "hierarchical, one node": ({}, "hierarchical"),
    "hierarchical, nodes of 1": ({"node_size": 1}, "hierarchical"),
    "hierarchical, nodes of 2": ({"node_size": 2}, "hierarchical"),
    "hierarchical, nodes of 3, 2 leaders": ({"node_size": 3, "leaders": 2}, "hierarchical"),
    "auto": ({}, "auto"),
}
LIMIT = 8_000_000  # bytes of segments that a rank may take
OURS = [way for way in WAYS if way != "mpi"]


def part(rank, n, dtype, seed=0):
    values = np.random.default_rng([seed, n, rank]).integers(-40, 41, n)
    return values.astype(dtype) if dtype.kind == "i" else (values / 8).astype(dtype)


def expected(parts, op):
    """The values are small multiples of 1/8: their sums are exact in every order."""
    wide = np.stack(parts).astype(np.float64 if parts[0].dtype.kind != "i" else np.int64)
    result = {"sum": np.sum, "mean": np.mean, "min": np.min, "max": np.max}[op](wide, axis=0)
    return result.astype(np.float32).astype(parts[0].dtype) if wide.dtype.kind == "f" else result


def faults_of(comm, buffers, op, algorithm, out=False):
    parts, own = buffers, buffers[comm.rank].copy()
    result = np.empty_like(own) if out else own
    comm.allreduce(own, op, algorithm, result if out else None)
    want = expected(parts, op).astype(own.dtype)
    wrong = np.flatnonzero(result != want)
    faults = [f"{op} of {own.size} {own.dtype}: {wrong.size} wrong"] if wrong.size else []
    if out and own.tobytes() != parts[comm.rank].tobytes():
        faults.append("the input was overwritten")
    return faults


def sizes(comm):
    return sorted({0, 1, comm.size - 1, comm.size + 1, 7, 8, 9, 1000, 8191, 8192, 30_011})


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("way", WAYS)
def test_types_sizes_and_operations(world, report_faults, way, dtype):
    options, algorithm = WAYS[way]
    faults = []
    with Communicator(world, **options, check=False) as comm:
        for n in sizes(comm):
            parts = [part(rank, n, dtype) for rank in range(comm.size)]
            for op in OPS:
                if op == "mean" and (dtype.kind == "i" or comm.size == 3):
                    continue  # thirds are not exact; test_mean_of_three_ranks has them
                faults += faults_of(comm, parts, op, algorithm, out=n % 2 == 1)
    report_faults(faults)


@pytest.mark.parametrize("way", WAYS)
def test_mean_of_three_ranks(world, report_faults, way):
    options, algorithm = WAYS[way]
    parts = [part(rank, 777, np.dtype(np.float64)) for rank in range(world.size)]
    own = parts[world.rank].copy()
    with Communicator(world, **options) as comm:
        comm.allreduce(own, "mean", algorithm)
    near = np.allclose(own, np.mean(parts, axis=0), rtol=1e-14, atol=0)
    report_faults([] if near else ["the mean is off"])


@pytest.mark.medium
@pytest.mark.parametrize("n", [300_001, pytest.param(2_000_003, marks=pytest.mark.medium)])
@pytest.mark.parametrize("way", WAYS)
def test_many_rounds(world, report_faults, way, n):
    options, algorithm = WAYS[way]
    parts = [part(rank, n, np.dtype(np.float32)) for rank in range(world.size)]
    with Communicator(world, **options) as comm:
        faults = [f for op in ("sum", "max") for f in faults_of(comm, parts, op, algorithm)]
    report_faults(faults)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("algorithm", ["auto", "shared"])
def test_around_the_longest_one_shot_vector(world, report_faults, algorithm, dtype):
    faults = []
    with Communicator(world, check=False) as comm:
        most = comm.transport.lane.native.one_shot_bytes() // dtype.itemsize
        # Both algorithms use the same memory: their slots must not overlap when they alternate.
        for n in (most, most + 1, most, 3 * most, 5, most - 1, most + 1):
            parts = [part(rank, n, dtype) for rank in range(comm.size)]
            faults += faults_of(comm, parts, "sum", algorithm)
    report_faults(faults)


@pytest.mark.mpi(min_size=2)
def test_ranks_on_one_core_reduce_256_kib_in_one_shot(world, report_faults):
    """A launcher may bind several ranks to the same core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(before)})
    try:
        with Communicator(world, check=False) as comm:
            most = comm.transport.lane.native.one_shot_bytes()  # the capacity of a record
    finally:
        os.sched_setaffinity(0, before)
    report_faults([] if most == 256 * 1024 else [f"{most} bytes at most are reduced in one shot"])


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("n", [5, 1000, 300_000])
def test_allreduce_works_after_a_mismatch(world, report_faults, n):
    # Some ranks have already staged a round when the mismatch is found.
    faults = []
    with Communicator(world, check=False) as comm:
        for turn in range(3):
            wrong = np.ones(n if comm.rank == turn % comm.size else 400_000, dtype=np.float32)
            with pytest.raises(CollectiveMismatch, match="the ranks disagree"):
                comm.allreduce(wrong, "sum")
            if (wrong != 1).any():
                faults.append("a buffer was written")
            for length in (7, 200_000, 3000):
                parts = [part(rank, length, np.dtype(np.float32)) for rank in range(comm.size)]
                faults += faults_of(comm, parts, "sum", "auto")
    report_faults(faults)


@pytest.mark.parametrize("isa", ["baseline", "avx2", "avx512"])
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_instruction_sets_agree(world, report_faults, isa, dtype):
    if world.size == 1:
        pytest.skip("expected: one rank reduces nothing")
    module, faults = native.load(), []
    before = module.isa()
    try:
        module.set_isa(isa)
    except ValueError:
        pytest.skip(f"expected: this processor has no {isa}")
    with Communicator(world) as comm:
        for n in (9, 1000, 200_001):
            parts = [part(rank, n, dtype) for rank in range(comm.size)]
            faults += [f for op in ("sum", "min") for f in faults_of(comm, parts, op, "shared")]
    module.set_isa(before)
    report_faults(faults)


@pytest.mark.parametrize("dtype", FLOATS, ids=str)
@pytest.mark.parametrize("way", OURS)
def test_same_bits_on_all_ranks_and_in_every_run(world, report_faults, way, dtype):
    options, algorithm = WAYS[way]
    digests = []
    with Communicator(world, **options) as comm:
        for n in (5, 1000, 100_000):
            rng = np.random.default_rng([n, world.rank])
            values = (rng.standard_normal(n) * 10.0 ** rng.integers(-3, 4, n)).astype(dtype)
            for _ in range(2):
                own = values.copy()
                comm.allreduce(own, "sum", algorithm)
                digests.append(own.tobytes())
    faults = ["other bits in a second run"] if digests[::2] != digests[1::2] else []
    if any(other != digests for other in world.allgather(digests)):
        faults.append("other bits on another rank")
    report_faults(faults)


@pytest.mark.parametrize("op", ["min", "max"])
@pytest.mark.parametrize("dtype", FLOATS, ids=str)
@pytest.mark.parametrize("way", OURS)
def test_a_nan_anywhere_gives_nan(world, report_faults, way, dtype, op):
    options, algorithm = WAYS[way]
    parts = [
        np.random.default_rng([7, rank]).choice(SPECIAL, 500).astype(dtype)
        for rank in range(world.size)
    ]
    own = parts[world.rank].copy()
    with Communicator(world, **options) as comm:
        comm.allreduce(own, op, algorithm)
    wide = np.stack(parts).astype(np.float64)
    want = (np.min if op == "min" else np.max)(wide, axis=0)
    same = np.array_equal(own.astype(np.float64), want, equal_nan=True)
    report_faults([] if same else ["a NaN was lost or made, or a value is wrong"])


@pytest.mark.parametrize("dtype", [np.dtype(np.float16), np.dtype(ml_dtypes.bfloat16)], ids=str)
@pytest.mark.parametrize("way", WAYS)
def test_sixteen_bits_are_summed_in_thirty_two(world, report_faults, way, dtype):
    options, algorithm = WAYS[way]
    n = 150_000  # more than is widened at a time
    parts = [
        np.random.default_rng([5, rank]).standard_normal(n).astype(dtype)
        for rank in range(world.size)
    ]
    own = parts[world.rank].copy()
    with Communicator(world, **options) as comm:
        comm.allreduce(own, "sum", algorithm)
    # One rounding of a float32 sum, whose own error is far below half a place of 16 bits.
    exact = np.sum([p.astype(np.float64) for p in parts], axis=0)
    rounded = exact.astype(dtype).astype(np.float64)
    off = (own.astype(np.float64) != rounded).mean()
    report_faults([] if off < 1e-3 else [f"{off:.2%} were rounded more than once"])


@pytest.mark.parametrize("way", WAYS)
def test_mean_of_large_halves_does_not_overflow(world, report_faults, way):
    options, algorithm = WAYS[way]
    own = np.full(1001, 60000, dtype=np.float16)
    with Communicator(world, **options) as comm:
        comm.allreduce(own, "mean", algorithm)
        report_faults([] if (own == 60000).all() else [f"got {own[0]}"])
        comm.allreduce(own, "sum", algorithm)
    over = np.isinf(own).all() if world.size > 1 else (own == 60000).all()
    report_faults([] if over else [f"a sum beyond 65504 gave {own[0]}"])


@pytest.mark.parametrize("way", WAYS)
def test_counts_above_the_limit(world, report_faults, way):
    # The limit stands for 2**31 - 1: no message may have more elements.
    options, algorithm = WAYS[way]
    faults = []
    with Communicator(world, **options, max_count=7, segment_bytes=1024) as comm:
        for n in (1, 6, 7, 8, 100, 1000):
            parts = [part(rank, n, np.dtype(np.float64)) for rank in range(comm.size)]
            faults += faults_of(comm, parts, "sum", algorithm)
    report_faults(faults)


# ---- buffers ---------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("op", ["sum", "max"])
def test_shared_memory_buffers(world, report_faults, op, dtype):
    faults = []
    with Communicator(world) as comm:
        for n in (0, 1, 7, 1000, 70_001, 300_000):
            source, target = comm.empty(n, dtype), comm.empty(n, dtype)
            if source.any() or source.dtype != dtype or source.shape != (n,):
                faults.append(f"{n} {dtype}: not a vector of zeros")
            parts = [part(rank, n, dtype) for rank in range(comm.size)]
            want = expected(parts, op).astype(dtype)
            source[:] = parts[comm.rank]
            comm.allreduce(source, op, out=target)
            if not np.array_equal(source, parts[comm.rank]):
                faults.append(f"{n} {dtype}: the input was overwritten")
            comm.allreduce(source, op)
            faults += [
                f"{n} {dtype}: wrong {name}"
                for name, got in (("in place", source), ("out", target))
                if not np.array_equal(got, want)
            ]
            del source, target
    report_faults(faults)


@pytest.mark.medium
def test_a_long_shared_memory_buffer(world, report_faults):
    """Long enough for huge pages, where the kernel has them: parts of it lie on small ones."""
    n, faults = 2_000_003, []
    with Communicator(world) as comm:
        whole = comm.empty(n)
        if whole.any():
            faults.append("not zeros")
        for begin, end in ((0, n), (17, n - 700_000)):
            parts = [part(rank, end - begin, np.dtype(np.float32)) for rank in range(comm.size)]
            whole[begin:end] = parts[comm.rank]
            comm.allreduce(whole[begin:end], "sum")
            if not np.array_equal(whole[begin:end], expected(parts, "sum")):
                faults.append(f"wrong sum from {begin} to {end}")
        del whole
    report_faults(faults)


def test_slices_and_mixtures_of_shared_memory_buffers(world, report_faults):
    n, faults = 100_000, []
    parts = [part(rank, n, np.dtype(np.float32)) for rank in range(world.size)]
    want = expected(parts, "sum")
    with Communicator(world) as comm:
        whole = comm.empty(2 * n)
        whole[:] = -1
        whole[13 : n + 13] = parts[comm.rank]
        comm.allreduce(whole[13 : n + 13], "sum")
        if not np.array_equal(whole[13 : n + 13], want):
            faults.append("wrong slice")
        if (whole[:13] != -1).any() or (whole[n + 13 :] != -1).any():
            faults.append("the neighbours of a slice were hit")
        # One rank's buffer is in private memory, or at another offset: then all ranks copy.
        at = comm.rank * 100
        own = parts[comm.rank].copy() if comm.rank == 0 else whole[at : at + n]
        own[:] = parts[comm.rank]
        comm.allreduce(own, "sum")
        if not np.array_equal(own, want):
            faults.append("wrong mixture")
    report_faults(faults)


def test_memory_outlives_free_where_it_is_used(world, report_faults):
    comm = Communicator(world)
    kept = comm.empty(50_000)
    kept[:] = comm.rank
    if comm.rank:
        kept = kept.copy()  # only rank 0 still uses the shared one
    comm.free()
    kept += 1
    report_faults([] if (kept == world.rank + 1).all() else ["the memory changed"])


def test_views_and_shapes(world, report_faults):
    total = sum(range(1, world.size + 1))
    base = np.full(1000, float(world.rank + 1), dtype=np.float32)
    want = base.copy()
    with Communicator(world, check=False) as comm:
        for algorithm in ("auto", "shared", "recursive_doubling", "ring"):
            comm.allreduce(base[1:98], "sum", algorithm)
            comm.allreduce(base[100:200].reshape(10, 10), "sum", algorithm)
            comm.allreduce(base[300:301].reshape(()), "sum", algorithm)
            for piece in (slice(1, 98), slice(100, 200), slice(300, 301)):
                want[piece] *= world.size if algorithm != "auto" else 1
            if algorithm == "auto":
                for piece in (slice(1, 98), slice(100, 200), slice(300, 301)):
                    want[piece] = total
    report_faults([] if np.array_equal(base, want) else ["a view was copied or its neighbours hit"])


def read_only(n):
    array = np.zeros(n, dtype=np.float32)
    array.flags.writeable = False
    return array


def test_read_only_input_with_out(world, report_faults):
    with Communicator(world, check=False) as comm:
        for algorithm in ("auto", "ring", "shared", "mpi"):
            out = np.empty(4, dtype=np.float32)
            comm.allreduce(read_only(4), "sum", algorithm, out)
            report_faults([] if not out.any() else ["wrong sum"])


@pytest.mark.parametrize("algorithm", ["auto", "shared", "ring", "mpi"])
@pytest.mark.parametrize(
    ("buffer", "out", "error", "text"),
    [
        ([1.0], None, TypeError, "numpy.ndarray, got list"),
        (np.zeros(4, dtype="U1"), None, TypeError, "complex128 or bool, got <U1"),
        (np.zeros(4, dtype=">f4"), None, TypeError, "got >f4"),
        (np.zeros(8)[::2], None, ValueError, "contiguous"),
        (read_only(4), None, ValueError, "read-only"),
        (np.zeros(4), read_only(4), ValueError, "out must be writable"),
        (np.zeros(17, dtype=np.uint8)[1:].view(np.float32), None, ValueError, "aligned"),
        (np.zeros(4), np.zeros(5), ValueError, "out must match buffer"),
        (np.zeros(4), np.zeros(4, dtype=np.float32), ValueError, "out must match buffer"),
    ],
)
def test_bad_buffers_are_refused_before_any_message(world, buffer, out, error, text, algorithm):
    with Communicator(world) as comm:
        with pytest.raises(error, match=text):
            comm.allreduce(buffer, "sum", algorithm, out)
        assert comm.traffic.calls == 0
        comm.barrier()


def test_overlap_is_refused(world):
    base = np.zeros(10)
    with Communicator(world) as comm, pytest.raises(ValueError, match="not overlap it"):
        comm.allreduce(base[:8], "sum", out=base[2:])
    with Communicator(world) as comm:
        comm.allreduce(base, "sum", out=base)


@pytest.mark.mpi(min_size=2)
def test_unavailable_algorithms_are_refused(world):
    with Communicator(world, backend="reference") as comm:
        for algorithm in ("shared", "hierarchical", "recursive_doubling"):
            with pytest.raises(ConfigError, match="needs the native module; use 'ring'"):
                comm.allreduce(np.zeros(3), "sum", algorithm)
        with pytest.raises(ValueError, match="'ring' has no 'prod' of float64; use 'auto'"):
            comm.allreduce(np.zeros(3), "prod", "ring")
        comm.allreduce(np.zeros(3), "sum")
    comm = Communicator(world, node_size=1)
    with pytest.raises(ConfigError, match="works inside one node; use 'hierarchical'"):
        comm.allreduce(np.zeros(3), "sum", "shared")
    comm.free()


# ---- memory, messages, communicators ------------------------------------------------------------


@pytest.mark.medium
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", [np.float32, np.float16])
@pytest.mark.parametrize(
    "algorithm", ["shared", "ring", "recursive_doubling", "hierarchical", "mpi"]
)
def test_segments_are_bounded_and_made_once(world, report_faults, algorithm, dtype):
    with Communicator(world, check=False) as comm:
        buffer = np.zeros(12_000_000, dtype=dtype)
        comm.allreduce(buffer, "sum", algorithm)
        after_first = comm.memory_bytes
        for _ in range(3):
            comm.allreduce(buffer, "sum", algorithm)
        grown = comm.memory_bytes != after_first
    faults = ["a later call took more memory"] if grown else []
    if not 0 < after_first <= LIMIT:
        faults.append(f"{after_first} bytes of segments")
    report_faults(faults)


@pytest.mark.medium
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("nodes", [1, 2])
def test_segments_of_all_algorithms_together_are_bounded(world, report_faults, nodes):
    """Every algorithm, with 64-bit and 16-bit types, in the calling and the background thread.

    `memory_bytes` is compared with the shared memory that the process has mapped.
    """
    ways = ("shared", "ring", "recursive_doubling", "hierarchical", "mpi")[nodes - 1 :]
    before = mapped_shared()
    with Communicator(world, check=False, node_size=-(-world.size // nodes)) as comm:
        for dtype in (np.float64, np.float16):
            buffer = np.full(6_000_000, 0.001, dtype)  # zeros get buffers of their own
            for algorithm in ways:
                comm.allreduce(buffer, "sum", algorithm)
                comm.iallreduce(buffer, "sum", algorithm).wait()
        taken, mapped = comm.memory_bytes, mapped_shared() - before
    faults = [] if 0 < taken <= LIMIT else [f"{taken} bytes of segments"]
    if mapped > world.size * LIMIT or (nodes == 1 and mapped == 0):
        faults.append(f"{mapped} bytes mapped")
    report_faults(faults)


def mapped_shared():
    """Return the bytes of memory that this process shares with others, in whole pages."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    ranges = [line.split()[0].split("-") for line in lines if line.split()[1].endswith("s")]
    return sum(int(end, 16) - int(begin, 16) for begin, end in ranges)


@pytest.mark.parametrize("dtype", [np.dtype(np.float32), np.dtype(np.float16)], ids=str)
@pytest.mark.parametrize("algorithm", ["shared", "ring", "mpi"])
def test_counted_bytes_are_the_lower_bound(world, algorithm, dtype):
    n = 12 * 5000
    with Communicator(world) as comm:
        comm.allreduce(np.zeros(n, dtype), "sum", algorithm)
        counted = comm.traffic["allreduce"]
        bound = 2 * (comm.size - 1) * n * dtype.itemsize // comm.size
        assert (counted.bytes_sent, counted.bytes_received) == (bound, bound)


def test_short_calls_are_counted(world):
    with Communicator(world, check=False) as comm:
        for _ in range(5):
            comm.allreduce(np.zeros(12), "sum")
        counted = comm.traffic["allreduce"]
        bytes_each = 2 * (comm.size - 1) * 12 * 8 // comm.size
        assert (counted.calls, counted.bytes_sent) == (5, 5 * bytes_each)
        assert 0 <= counted.waiting <= counted.seconds
    assert comm.traffic["allreduce"].calls == 5  # also after it was freed


def test_on_duplicated_and_split_communicators(world, report_faults):
    faults = []
    reverse = world.Split(0, key=-world.rank)
    half = world.Split(world.rank % 2, key=world.rank)
    for mpi_comm in (reverse, half, world):
        with Communicator(mpi_comm) as first, Communicator(mpi_comm) as second:
            for comm in (first, second, first):
                for n in (3, 100_000):
                    parts = [part(rank, n, np.dtype(np.float32)) for rank in range(comm.size)]
                    faults += faults_of(comm, parts, "sum", "shared")
    reverse.Free()
    half.Free()
    report_faults(faults)


def test_many_calls_in_a_row(world, report_faults):
    # Ranks run ahead of each other here; records and slots must not be overwritten too early.
    faults = 0
    with Communicator(world, check=False) as comm:
        short, middle, long = np.empty(3), np.empty(30_000), np.empty(200_000)
        for call in range(300):
            for buffer in (short, long, middle, long) if call % 10 == 0 else (short,):
                buffer[:] = call + comm.rank
                comm.allreduce(buffer, "max")
                faults += (buffer != call + comm.size - 1).any()
    report_faults([f"{faults} wrong"] if faults else [])


@pytest.mark.mpi(min_size=2)
def test_the_call_counter_may_exceed_32_bits(world, report_faults):
    """At a thousand calls a second 2^32 of them take 50 days."""
    n, faults = 1_000_000, 0
    before, result = np.full(n, 5, np.float32), np.empty(n, np.float32)
    with Communicator(world, check=False) as comm:
        for multiple in range(1, 11):
            comm.transport.group.calls = multiple * 2**32 - 2
            comm.allreduce(before, "max", "shared")
            # A rank that does not wait for the new values of another one reads the previous ones.
            slow = np.zeros(n, np.float32) if comm.rank == 1 else np.full(n, -1, np.float32)
            comm.allreduce(slow, "max", "shared", result)
            faults += result.any()
    report_faults([f"{faults} of 10 wrong"] if faults else [])


def test_thread_level_is_multiple_here():
    # The tests of iallreduce() need it.
    assert MPI.Query_thread() == MPI.THREAD_MULTIPLE


REDUCED = {"sum": np.add, "min": np.minimum, "max": np.maximum, "prod": np.multiply}
REDUCED |= {"and": np.bitwise_and, "or": np.bitwise_or, "xor": np.bitwise_xor}


@pytest.mark.parametrize("max_count", [2**31 - 1, 10])
@pytest.mark.parametrize("dtype", ALL_DTYPES, ids=str)
def test_reductions_by_the_mpi_library(world, report_faults, dtype, max_count):
    """Integers wrap around, booleans stay boolean; the products are exact."""
    faults, whole = [], dtype.kind in "iub"
    large = np.iinfo(dtype).max // 3 if dtype.kind in "iu" else 1  # a sum of three wraps around
    with Communicator(world, max_count=max_count) as comm:
        for op, reduce in REDUCED.items():
            if has_kernel(op, dtype) or not (whole or op in ("sum", "min", "max", "prod")):
                continue
            if dtype.kind == "c" and op in ("min", "max"):
                continue
            for n in (0, 1, 35):
                parts = [np.arange(n) * (rank + 3) % 7 - 3 for rank in range(comm.size)]
                parts = [(large * values).astype(dtype) for values in parts]
                want = parts[0]
                for values in parts[1:]:
                    want = reduce(want, values)
                out = np.zeros(n, dtype)
                comm.allreduce(parts[comm.rank], op, "mpi", out)
                comm.iallreduce(parts[comm.rank], op, "mpi").wait()
                if not (np.array_equal(out, want) and np.array_equal(parts[comm.rank], want)):
                    faults.append(f"{op} of {n} {dtype}: got {out}, expected {want}")
    report_faults(faults)


@pytest.mark.parametrize("algorithm", ["auto", "mpi"])
def test_products_have_the_same_bits_on_all_ranks(world, comm, report_faults, algorithm):
    values = np.random.default_rng(comm.rank).standard_normal(1001)
    comm.allreduce(values, "prod", algorithm)
    report_faults([] if len(set(world.allgather(values.tobytes()))) == 1 else ["they differ"])


def test_unsupported_operations_are_refused(comm):
    with pytest.raises(TypeError, match="op 'xor' needs integers or bool, got float32"):
        comm.allreduce(np.zeros(3, np.float32), "xor")
    comm.barrier()
