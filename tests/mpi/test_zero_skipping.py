"""Reductions between nodes send no zeros, and keep every bit."""

from functools import partial

import numpy as np
import pytest
from placed_ranks import FLAT, counted, force, placed

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator, communicator, ring_allreduce
from paropt_hpc.comm.core import message_sizes, native, native_endpoint
from paropt_hpc.comm.core.fabric import Network
from paropt_hpc.errors import RankFailed

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.ranks(2, 3, gate=(4,)),
    pytest.mark.sanitized,
    pytest.mark.collective,
]
N = 120_000


@pytest.fixture(autouse=True)
def on_ethernet(monkeypatch):
    monkeypatch.setattr(message_sizes, "active_ports", list)
    monkeypatch.delenv("PAROPT_SKIP_ZEROS", raising=False)


def on_a_fabric(monkeypatch):
    monkeypatch.setattr(message_sizes, "assumed_network", lambda: Network(True, "it is planted"))


def sparse(world, density=0.01, n=N, dtype="f8", row=1):
    rng = np.random.default_rng(world.rank)
    is_kept = np.repeat(rng.random(n // row) < density, row)
    return np.where(is_kept, rng.uniform(1, 9, n), 0).astype(dtype)


def share(world, comm, x, **options):
    """Return the bytes of a sum over those of a dense ring."""
    sent = counted(partial(comm.allreduce, x, **options))["sent"]
    return world.allreduce(sent) / (2 * (world.size - 1) * x.nbytes)


def results(comm, x, op):
    comm.reduce_scatter(x, part := np.empty(x.size // comm.size, x.dtype), op)
    comm.iallreduce(x, op, out=(started := np.empty_like(x))).wait()
    return [one.tobytes() for one in (comm.allreduce(x[1:].copy(), op), part, started)]


@pytest.mark.parametrize("algorithm", [*FLAT, "hierarchical"])
@pytest.mark.parametrize("fragment", [0, 8192])
def test_every_result_keeps_its_bits(world, report_faults, monkeypatch, algorithm, fragment):
    node = min(world.rank, 1) if algorithm == "hierarchical" else world.rank
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "0")
    plain = placed(world, node, segment_bytes=50_000)
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "0" if world.rank == 1 and fragment else "1")
    monkeypatch.setattr(native_endpoint, "fragment_bytes", lambda comm: fragment)
    cases = "f8 sum", "f4 min", "f2 mean", "c8 sum", "f4 prod", "i8 max", "u1 xor"
    with plain, placed(world, node, segment_bytes=50_000) as comm:
        force(plain, algorithm)
        force(comm, algorithm)
        faults = []
        for dtype, op in map(str.split, cases):
            x = sparse(world, dtype=dtype)
            x[: N // 5] = sparse(world, 1, N // 5, dtype)
            if x.dtype.kind == "f":
                x[:: 97 + world.rank] = -0.0
                x[world.rank :: 1001] = np.nan
            faults += [f"{op} of {dtype}"] * (results(comm, x, op) != results(plain, x, op))
        report_faults(faults)
        packed, dense = (world.allreduce(one.traffic.bytes_received) for one in (comm, plain))
        assert packed < dense


def test_the_bytes_follow_the_nonzero_entries(world):
    own_part = sparse(world, 1) * (np.arange(N) * world.size // N == world.rank)
    with placed(world, world.rank) as comm:
        force(comm, "ring")
        assert share(world, comm, sparse(world, 1)) == 1
        assert not comm.transport.lane.native.has_skipped()
        assert share(world, comm, own_part) < 0.51
        assert share(world, comm, sparse(world)) < 0.012 * world.size
        assert share(world, comm, sparse(world, row=1000), rtol=1e-4) < 0.1
        arrays = [sparse(world), sparse(world)]
        assert counted(partial(Averager(comm), arrays))["sent"] < 0.2 * arrays[0].nbytes


def test_zeros_travel_inside_a_node_and_in_other_calls(world):
    x = np.zeros(N)
    with placed(world, 0) as comm:
        assert share(world, comm, x, algorithm="ring") == 1
    assert counted(partial(ring_allreduce, world, x))["sent"] >= x.nbytes
    with placed(world, world.rank) as comm:
        assert counted(partial(comm.allgather, x, np.empty(world.size * N)))["sent"] >= x.nbytes


def test_a_fabric_skips_only_empty_lines(world, monkeypatch):
    on_a_fabric(monkeypatch)
    with placed(world, world.rank) as comm:
        assert share(world, comm, sparse(world, 0.1), algorithm="ring") == 1
        assert share(world, comm, sparse(world, 0.005, row=64), algorithm="ring") < 0.05


def test_always_packs_as_for_tcp_and_changes_nothing_else(world, monkeypatch):
    on_a_fabric(monkeypatch)
    monkeypatch.setattr("mpi4py.MPI.Get_processor_name", lambda: f"host{world.rank}")
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "always")
    with placed(fresh := world.Dup(), world.rank) as comm:
        assert share(world, comm, sparse(world, 0.1), algorithm="ring") < 0.4
        assert comm.transport.options.duplex_bytes == message_sizes.UNLIMITED
    assert message_sizes.fragment_bytes(fresh) == 0
    fresh.Free()


@pytest.mark.mpi(min_size=3)
@pytest.mark.ranks(3, 6)
@pytest.mark.parametrize(
    ("network", "segment", "is_packed"),
    [
        ("tcp", 2048, True),
        ("tcp", 2040, False),
        ("tcp", 15 << 10, True),
        ("fabric", 15 << 10, False),
        ("fabric", 16 << 10, True),
        ("always", 2048, True),
        ("single ranks", 15 << 10, False),
    ],
)
def test_full_nodes_pack_short_segments_over_tcp(world, monkeypatch, network, segment, is_packed):
    if network in ("fabric", "always"):
        on_a_fabric(monkeypatch)
        monkeypatch.setenv("PAROPT_SKIP_ZEROS", "always" if network == "always" else "1")
    node = world.rank if network == "single ranks" else 2 * world.rank // world.size
    x = np.zeros(world.size * segment // 8)
    x[::200] = 0.1 + world.rank
    with placed(world, node) as comm:
        force(comm, "hierarchical" if comm.shape.has_levels else "ring")
        sent = world.allreduce(counted(partial(comm.allreduce, x))["sent"])
        sent /= 2 * (comm.shape.nodes - 1) * x.nbytes
    assert (0 < sent < 0.02) if is_packed else sent == 1
    np.testing.assert_allclose(x[::200], sum(0.1 + rank for rank in range(world.size)))
    assert np.count_nonzero(x) == x[::200].size


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("between", FLAT)
def test_short_packed_segments_keep_their_bits(world, monkeypatch, between):
    monkeypatch.setenv("PAROPT_SKIP_ZEROS", "0")
    plain = placed(world, min(world.rank, 1))
    monkeypatch.delenv("PAROPT_SKIP_ZEROS")
    with plain, placed(world, min(world.rank, 1)) as comm:
        force(plain, "hierarchical", between, 2)
        force(comm, "hierarchical", between, 2)
        for dtype, op in map(str.split, ("f8 sum", "f2 mean", "u1 xor")):
            for nbytes in 2048, 4104, 9000:
                n = world.size * (nbytes // np.dtype(dtype).itemsize + 1)
                x = sparse(world, 0.05, n, dtype)
                assert results(comm, x, op) == results(plain, x, op)
        assert world.allreduce(comm.traffic.bytes_sent) < world.allreduce(plain.traffic.bytes_sent)


@pytest.mark.parametrize(("segment", "is_packed"), [(2560 << 10, True), (3 << 20, False)])
def test_the_buffers_stay_below_16_mb(world, monkeypatch, segment, is_packed):
    monkeypatch.setattr(communicator, "duplex_bytes", lambda comm: message_sizes.UNLIMITED)
    x = np.ones(world.size * segment, "f4")
    with placed(world, world.rank, segment_bytes=segment) as comm:
        comm.allreduce(x, algorithm="ring")
        before = comm.memory_bytes
        assert (share(world, comm, np.zeros_like(x), algorithm="ring") < 1) == is_packed
        assert comm.memory_bytes - before <= 16e6 * is_packed


@pytest.mark.parametrize(("density", "fragment"), [(0.01, 0), (1, 64512)])
def test_unequal_sizes_are_refused(world, monkeypatch, density, fragment):
    monkeypatch.setattr(native_endpoint, "fragment_bytes", lambda comm: fragment)
    comm = placed(world, world.rank, timeout=60)
    # MPI itself may be the first to notice a dense message that is too long.
    error = "must pass the same size" + "|truncated" * (density == 1)
    with pytest.raises((RuntimeError, RankFailed), match=error):
        comm.allreduce(sparse(world, density, N + 1200 * world.rank), algorithm="ring")
    comm.free()


@pytest.mark.parametrize("call", ["allreduce", "iallreduce", "reduce_scatter"])
def test_an_emulated_link_charges_what_was_sent(world, monkeypatch, call):
    monkeypatch.setenv("PAROPT_LINK", "10Gbit")
    seconds, sent = [], []
    with Communicator(world) as comm, monkeypatch.context() as patch:
        link = comm.transport.options.link
        patch.setattr(link.outgoing, "occupy", lambda busy, since: seconds.append(busy) or since)
        for x in sparse(world, 1), sparse(world):
            comm.traffic.reset()
            out = np.empty(N // world.size if call == "reduce_scatter" else N)
            request = getattr(comm, call)(x, out=out)
            if call == "iallreduce":
                request.wait()
            sent.append(comm.traffic.bytes_sent)
    assert sent[1] < 0.06 * sent[0]
    assert seconds[1] / seconds[0] == pytest.approx(sent[1] / sent[0], rel=0.2)


def test_a_report_counts_what_was_sent_and_the_search_as_encoding(world):
    x = sparse(world, n=4 * N)
    with placed(world, min(world.rank, 1)) as comm:
        average = Averager(comm)
        for _ in range(4):
            average(x)
        report = average.report()
    assert 0 < report.link_bytes < 0.06 * x.nbytes
    assert report.encoding > 0


@pytest.mark.parametrize(("netmod", "hosts", "length"), [("", 2, 64512), ("ofi", 2, 0), ("", 1, 0)])
def test_only_ucx_between_hosts_gets_fragments(world, monkeypatch, netmod, hosts, length):
    monkeypatch.setattr(native, "is_open_mpi", lambda: False)
    monkeypatch.setattr("mpi4py.MPI.Get_library_version", lambda: "MPICH Device:\tch4:ucx ofi")
    monkeypatch.setattr("mpi4py.MPI.Get_processor_name", lambda: f"host{world.rank % hosts}")
    monkeypatch.setenv("MPIR_CVAR_CH4_NETMOD", netmod if world.rank else "")
    assert message_sizes.fragment_bytes(world) == length
