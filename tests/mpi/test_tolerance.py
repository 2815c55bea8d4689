"""``allreduce(rtol=)`` keeps its contract on any layout of the ranks, and sends few bytes."""

import contextlib
import zlib

import numpy as np
import pytest
from fake_clock import link_clock
from mpi4py import MPI
from placed_ranks import counted, placed
from tolerance_cases import BLOCK, KINDS, broken_rules, rows_of

from paropt_hpc import _native
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.allreduce.rounded_entries import MIN_PER_NODE
from paropt_hpc.comm.core import native
from paropt_hpc.comm.core.native_endpoint import Lane
from paropt_hpc.errors import CollectiveMismatch, CollectiveTimeout

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.ranks(2, 3, gate=(4,)),
    pytest.mark.sanitized,
    pytest.mark.collective,
]

WORLD = MPI.COMM_WORLD
N = MIN_PER_NODE * WORLD.size + 3 * BLOCK + 7


@pytest.fixture(scope="module")
def nodes():
    with Communicator(WORLD, node_size=1) as comm:
        yield comm


def noise(n=N, dtype="f8"):
    return rows_of("noise", 1, n, dtype, WORLD.rank)[0]


def faults_of(comm, rows, rtol=1e-4, op="sum", *, must_round=True):
    """Check a sum in place, and that ``out=`` and `iallreduce` have its bits."""
    own = rows[comm.rank]
    own.flags.writeable = False
    later = np.empty_like(own)
    request = comm.iallreduce(own, op, out=later, rtol=rtol)
    found = comm.allreduce(own.copy(), op, rtol=rtol)
    request.wait()
    divisor = comm.size if op == "mean" else 1
    faults = broken_rules(found, rows, rtol, divisor) if comm.rank == 0 else []
    if len({*WORLD.allgather(zlib.crc32(found)), zlib.crc32(later)}) > 1:
        faults.append("other bits")
    if must_round and comm.rank == comm.size - 1 and not broken_rules(found, rows, 0, divisor):
        faults.append("not rounded")
    return faults


def sent_by_all(comm, own, **options):
    before = comm.traffic.bytes_sent
    comm.allreduce(own.copy(), **options)
    return WORLD.allreduce(comm.traffic.bytes_sent - before)


@pytest.mark.parametrize(
    ("dtype", "op", "rtol"),
    [("f8", "sum", 1e-4), ("f4", "mean", 1e-3), ("c16", "mean", 1e-6), ("c8", MPI.SUM, 0.5)],
    ids=["f8", "f4", "c16", "c8"],
)
def test_the_contract_holds_on_awkward_arrays(nodes, report_faults, dtype, op, rtol):
    faults = []
    for kind in KINDS:
        rows = rows_of(kind, nodes.size, N, dtype)
        must_round = kind not in ("zeros", "counts", "units")
        faults += [(kind, one) for one in faults_of(nodes, rows, rtol, op, must_round=must_round)]
    report_faults(faults)


@pytest.mark.ranks(3, 6, gate=(4,))
@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("layout", ["001122", "010101", "011111", "011011"])
def test_nodes_of_several_ranks(report_faults, layout):
    with placed(WORLD, int(layout[WORLD.rank % 6])) as comm:
        rows = rows_of("some cancel", comm.size, N)
        report_faults(faults_of(comm, rows, op="mean"))
        sent = WORLD.allgather(counted(lambda: comm.allreduce(noise(), rtol=1e-4))["sent"])
        assert sum(sent) < 0.35 * 2 * (comm.shape.nodes - 1) * 8 * N
        smallest = min(map(len, comm.transport.nodes))
        assert np.count_nonzero(sent) == smallest * comm.shape.nodes  # they share the work


@pytest.mark.medium
@pytest.mark.ranks(2, gate=(3,))
def test_a_long_array_takes_slabs_and_little_memory(report_faults):
    rows = np.tile(rows_of("some cancel", WORLD.size, 401 * BLOCK), 90)
    with Communicator(WORLD, node_size=(WORLD.size + 1) // 2) as comm:
        comm.iallreduce(rows[0].copy()).wait()
        before = comm.memory_bytes
        report_faults(faults_of(comm, rows))
        assert 0 < comm.memory_bytes - before < 32e6 < rows[0].nbytes


@pytest.mark.mpi(min_size=3)
def test_without_shared_memory_each_rank_is_a_node(monkeypatch, report_faults):
    monkeypatch.setattr(Lane, "_in_all_nodes", lambda self, share: None)
    with Communicator(WORLD, node_size=2) as comm:
        report_faults(faults_of(comm, rows_of("not finite", comm.size, N)))


@pytest.mark.parametrize("tail", [0, 1, 15, 16, 127])
def test_only_the_first_block_and_those_of_the_last_16_numbers_are_exact(nodes, tail):
    n = N - N % BLOCK + tail
    errors = abs(nodes.allreduce(noise(n), rtol=1e-3) - nodes.allreduce(noise(n)))
    is_exact = np.maximum.reduceat(errors, np.arange(0, n, BLOCK)) < 1e-13
    assert set(np.flatnonzero(is_exact)) == {0, (n - 16) // BLOCK, (n - 1) // BLOCK}


def test_interleaved_units_keep_their_digits(nodes):
    rows = rows_of("units", nodes.size, N)
    errors = nodes.allreduce(rows[nodes.rank].copy(), rtol=1e-4) - rows.sum(0)
    assert errors[3::4].std() < 0.02 * rows.sum(0)[3::4].std()


def test_the_bits_depend_on_no_earlier_call_thread_segment_or_instruction_set(nodes, monkeypatch):
    own = rows_of("some cancel", nodes.size, 8 * N, "f4")[nodes.rank]
    expected = nodes.allreduce(own.copy(), "mean", rtol=1e-4)
    monkeypatch.setenv("PAROPT_FORCE_THREADS", "1")
    with contextlib.ExitStack() as stack:
        stack.callback(_native.set_isa, _native.isa())
        stack.callback(_native.set_openmp_threads, _native.openmp_threads())
        stack.callback(_native.set_entries_per_thread, _native.entries_per_thread())
        _native.set_isa(_native.isas()[nodes.rank % len(_native.isas())])
        _native.set_openmp_threads(3 if nodes.rank == 0 else 1)
        comm = stack.enter_context(Communicator(WORLD, node_size=1, segment_bytes=3000))
        before = native.load().touched_by_thread()
        found = comm.allreduce(own.copy(), "mean", rtol=1e-4)
        touched = np.subtract(native.load().touched_by_thread(), before)
    assert found.tobytes() == expected.tobytes()
    assert touched.min() > own.nbytes / 4


def test_ranks_may_pass_other_orders_and_kinds_of_buffers(nodes):
    own = noise(2 * N).reshape(N, 2)
    expected = nodes.allreduce(own.copy(), rtol=1e-4)
    for convert in np.asfortranarray, memoryview:
        given, later = (convert(own.copy()) if nodes.rank else own.copy() for _ in range(2))
        nodes.iallreduce(later, rtol=np.array(1e-4)).wait()
        np.testing.assert_array_equal(nodes.allreduce(given, rtol=1e-4), expected)
        np.testing.assert_array_equal(later, expected)


@pytest.mark.parametrize(
    ("kind", "bits"),
    [("noise", 15.9), ("footprints", 15.9), ("positive", 15.6), ("cancelling", 18.7)],
)
def test_the_traffic_counts_the_few_bytes(nodes, kind, bits):
    own = rows_of(kind, nodes.size, 2**17)[nodes.rank]
    sent = 64 * sent_by_all(nodes, own, rtol=1e-4) / sent_by_all(nodes, own)
    # Twice the nodes round twice as often, and larger partial sums, which costs about a bit.
    # The mean of the two widths moves in half bits.
    assert sent == pytest.approx(bits + np.log2(nodes.size), abs=0.5)


@pytest.mark.ranks(2, 3, 6)
def test_a_sample_that_finds_no_saving_costs_under_two_percent(nodes):
    own = rows_of("noise", 1, 125_007)[0] * (1 - nodes.size if nodes.rank == 0 else 1)
    assert 1 < sent_by_all(nodes, own, rtol=1e-4) / sent_by_all(nodes, own) < 1.02
    expected = nodes.allreduce(own.copy())
    np.testing.assert_array_equal(nodes.allreduce(own, rtol=1e-4), expected)


@pytest.mark.parametrize("scale", [1e-36, 1e37])
def test_an_array_at_an_end_of_its_range_is_not_sent_twice(nodes, scale):
    own = scale * noise(2**17, "f4")
    assert sent_by_all(nodes, own, rtol=1e-4) < 1.02 * sent_by_all(nodes, own)


def test_what_is_not_rounded_has_the_bits_and_bytes_of_the_exact_call(nodes, comm):
    shortest = MIN_PER_NODE * nodes.size
    cases = [
        (comm, noise(), "sum", 0.1),
        *((nodes, noise(), op, 0.1) for op in ("max", "prod", MPI.MIN)),
        *((nodes, (9 * noise()).astype(dtype), "sum", 0.1) for dtype in ("f2", "i8", "?")),
        *((nodes, noise(n), "sum", 0.1) for n in (0, 1, shortest - 1)),
        *((nodes, noise(), "mean", rtol) for rtol in (None, 0, 1e-12, 5e-324)),
        (nodes, noise(dtype="f4"), "sum", 1e-7),
    ]
    for ranks, own, op, rtol in cases:
        expected = ranks.allreduce(own.copy(), op)
        assert ranks.allreduce(own.copy(), op, rtol=rtol).tobytes() == expected.tobytes()
        assert sent_by_all(ranks, own, op=op, rtol=rtol) == sent_by_all(ranks, own, op=op)
    own = noise(shortest // 2, "c16")
    assert sent_by_all(nodes, own, rtol=1e-4) < sent_by_all(nodes, own) / 2


@pytest.mark.parametrize("name", ["allreduce", "iallreduce"])
def test_bad_arguments_are_refused_before_anything_is_sent(nodes, name):
    call, own = getattr(nodes, name), noise()
    for rtol in -1e-4, np.nan, 1, np.inf, "1e-4", True, 1j, np.ones(2) / 2:
        with pytest.raises(ValueError, match=r"rtol must be .* below 1, got .*; pass"):
            call(own, rtol=rtol)
    with pytest.raises(ValueError, match="algorithm must be 'auto', got 'ring'"):
        call(own, algorithm="ring", rtol=1e-4)
    with pytest.raises(ValueError, match="not overlap"):
        call(own[1:], out=own[:-1], rtol=1e-4)
    assert nodes.allreduce(np.ones(1), algorithm="ring", rtol=0) == nodes.size


@pytest.mark.parametrize("other", [None, 1.0000001e-4])
def test_checking_mode_reports_tolerances_that_differ(other):
    with Communicator(WORLD, node_size=1, check=True) as comm:
        for call in comm.allreduce, comm.iallreduce:
            with pytest.raises(CollectiveMismatch, match=r"rank 0: .*rtol=0\.0001\)"):
                call(noise(), rtol=other if comm.rank else 1e-4)


def test_a_missing_rank_ends_the_call_by_the_timeout():
    comm = Communicator(WORLD, node_size=1, check=False)
    comm.timeout = 0.05
    if comm.rank == 0:
        with pytest.raises(CollectiveTimeout, match="did not end"):
            comm.allreduce(noise(), rtol=1e-4)
    WORLD.Barrier()
    comm.abandon()


def test_without_the_native_module_it_is_exact_and_warns_once(recwarn):
    with Communicator(WORLD, node_size=1, backend="reference") as comm:
        later = noise()
        comm.iallreduce(later, rtol=1e-2).wait()
        np.testing.assert_array_equal(comm.allreduce(noise(), rtol=1e-2), later)
        np.testing.assert_array_equal(comm.allreduce(noise()), later)
    assert WORLD.allreduce(sum("rtol needs" in str(one.message) for one in recwarn)) == 1


def test_an_emulated_link_charges_the_bytes_that_were_sent(nodes, monkeypatch):
    expected = nodes.allreduce(noise(), rtol=1e-4)
    clock = link_clock(monkeypatch)
    monkeypatch.setenv("PAROPT_LINK", "8Mbit")
    with Communicator(WORLD) as comm:
        for call in comm.allreduce, lambda x, rtol: comm.iallreduce(x, rtol=rtol).wait():
            comm.traffic.reset()
            own, begun = noise(), clock.now
            call(own, rtol=1e-4)
            moved = max(comm.traffic.bytes_sent, comm.traffic.bytes_received)
            assert clock.now - begun == pytest.approx(moved / 0.955e6, rel=0.02)
            assert moved < 0.7 * own.nbytes
            np.testing.assert_array_equal(own, expected)
