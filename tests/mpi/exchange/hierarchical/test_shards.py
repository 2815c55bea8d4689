"""`FewBits` on nodes of several ranks."""

import runpy
from copy import deepcopy
from pathlib import Path

import numpy as np
import placed_ranks
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout, RankFailed
from paropt_hpc.exchange import FewBits
from paropt_hpc.runs.checkpoint import unflatten
from paropt_hpc.train import Config, train

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.ranks(3, gate=(4,))]

FIXTURE = Path(__file__).parents[3] / "fixture" / "few_bits"
SHAPES = [(96, 128), (96,), (2, 64, 80), (7,)]
N = 96 * 129 + 2 * 64 * 80 + 7
LAYOUTS = {
    "pairs": lambda rank, size: rank // 2,
    "halves": lambda rank, size: 2 * rank // size,
    "round-robin": lambda rank, size: rank % 2,
    "unequal": lambda rank, size: int(rank > 0),
    "single": lambda rank, size: 0,
}


def on_nodes(layout, **options):
    world = MPI.COMM_WORLD
    return placed_ranks.placed(world, LAYOUTS[layout](world.rank, world.size), **options)


FURTHER = [pytest.param(one, marks=pytest.mark.medium) for one in ("round-robin", "unequal")]


@pytest.fixture(scope="module", params=["pairs", *FURTHER])
def nodes(request):
    with on_nodes(request.param) as comm:
        assert 1 < comm.shape.nodes < comm.size
        yield comm


def started(comm, bits, state=None, dtype=np.float32):
    exchange = FewBits(comm, bits, start_steps=2)
    exchange.shapes = SHAPES
    exchange.start(N, np.dtype(dtype))
    exchange.load_state_dict(deepcopy(state or {}))
    return exchange


def gradient_of(rank, step):
    return np.random.default_rng([rank, step]).standard_normal(N, np.float32)


def exact(size, steps):
    return np.mean([[gradient_of(rank, step) for step in steps] for rank in range(size)], 0)


def means(exchange, steps, dtype=np.float32):
    found = [gradient_of(exchange.comm.rank, step).astype(dtype) for step in steps]
    for gradient in found:
        assert exchange.finish(gradient, check=True)
    return np.array(found)


def error(found, expected):
    return np.linalg.norm(found - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize("bits", [0.25, 0.5, 1, 2, 3, 4, 8])
def test_all_ranks_get_one_mean_and_resume_bitwise(world, nodes, bits):
    first = started(nodes, bits)
    found = means(first, range(3))
    assert len(set(world.allgather(found.tobytes()))) == 1
    limit = {8: 0.02, 4: 0.2}.get(bits, 0.6)
    assert error(found[:2].sum(0), exact(nodes.size, range(2)).sum(0)) < limit
    second = started(nodes, bits, first.state_dict())
    assert np.array_equal(means(first, [3, 4]), means(second, [3, 4]))


@pytest.mark.parametrize(("bits", "limit"), [(4, 0.14), (1, 0.035)])
def test_a_link_carries_one_message_per_node(world, bits, limit):
    with on_nodes("halves") as comm:
        exchange = started(comm, bits)
        means(exchange, range(2))
        before = comm.traffic.bytes_sent
        means(exchange, [2])
        share = world.allreduce(comm.traffic.bytes_sent - before) / (2 * 4 * N)
    assert 0.95 * bits / 32 < share <= limit


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64"])
def test_other_dtypes_are_summed_without_overflow(nodes, dtype):
    found = means(started(nodes, 8, dtype=dtype), [0], dtype)
    assert error(found.astype(np.float32), exact(nodes.size, [0])) < 0.02
    large = np.linspace(60000, 65504, N).astype(dtype)
    assert started(nodes, 4, dtype=dtype).finish(large, check=True)


def test_ranks_may_take_turns_to_start_and_load(nodes):
    means(original := started(nodes, 2), [0])
    for rank in range(nodes.size):
        if rank == nodes.rank:
            resumed = started(nodes, 2, original.state_dict())
        nodes.barrier()
    assert np.array_equal(means(resumed, [1]), means(original, [1]))


@pytest.mark.parametrize("bits", [1, 2, 4])
def test_a_nan_on_one_rank_reaches_all_and_passes(nodes, bits):
    exchange, gradient = started(nodes, bits), gradient_of(nodes.rank, 0)
    gradient[5] = np.nan if nodes.rank == nodes.size - 1 else 0
    assert not exchange.finish(gradient, check=True)
    assert np.isfinite(means(exchange, [1])).all()


@pytest.mark.parametrize("bits", [1, 2])
@pytest.mark.parametrize("layouts", [("pairs", "round-robin"), ("single", "unequal")])
def test_other_nodes_deliver_the_residual(bits, layouts):
    with on_nodes(layouts[0]) as before, on_nodes(layouts[1]) as after:
        first = started(before, bits)
        errors = exact(before.size, range(4)) - means(first, range(4))
        owed = errors[1 if bits == 2 else 0 :].sum(0)  # a quantizer's first step keeps no residual
        moved = started(after, bits, first.state_dict())
        assert after.traffic.calls == 0
        for comm in after, before:  # also moved back; 8 bits add next to no error of their own
            exchange, delivered = started(comm, 8, moved.state_dict()), np.zeros((10, N), "f4")
            assert not exchange.finish(np.full(N, np.nan, np.float32), check=True)
            for gradient in delivered:
                exchange.finish(gradient)
            # Not all entries: a quantizer drops the residual of a block with an outlier.
            assert np.quantile(abs(delivered.sum(0) - owed), 0.95) < 0.1 * owed.std()


@pytest.mark.mpi(min_size=4)
@pytest.mark.parametrize("bits", [1, 2, 4])
def test_a_state_of_0_6_0_and_a_single_node_give_the_means_of_that_release(world, bits):
    writer, four = runpy.run_path(str(FIXTURE / "write.py")), world.Split(world.rank // 4)
    if four.size == 4:
        with np.load(FIXTURE / f"rank{four.rank}.npz") as file:
            stored = unflatten(file.items())[str(bits)]
        for node_size, state, steps in (2, stored["state"], [3, 4]), (4, {}, [0, 1, 2]):
            with Communicator(four, node_size=node_size) as comm:
                latest = state
                for step in steps:
                    exchange = writer["started"](comm, bits)
                    exchange.load_state_dict(latest)
                    assert writer["checksum_of_mean"](exchange, step) == stored["means"][step]
                    latest = exchange.state_dict()
    four.Free()


@pytest.mark.medium
@pytest.mark.parametrize("layout", ["halves", "round-robin", "unequal"])
@pytest.mark.parametrize("kind", [CollectiveTimeout, RankFailed])
def test_all_ranks_name_the_one_that_is_missing(world, layout, kind, report_faults):
    comm, last, faults = on_nodes(layout, check=False), world.size - 1, []
    means(exchange := started(comm, 4), [0])
    comm.timeout = 1 if kind is CollectiveTimeout else 60
    world.Barrier()
    if comm.rank < last:
        with pytest.raises((CollectiveTimeout, RankFailed)) as caught:
            means(exchange, [1])
        if caught.type is not kind or f"rank {last} " not in str(caught.value):
            faults.append(repr(caught.value))
    elif kind is RankFailed:
        comm.interrupt("its disk is full")
    report_faults(faults)
    comm.abandon()


def test_the_state_of_another_local_rank_causes_a_warning(world, nodes, caplog):
    means(exchange := started(nodes, 4), [0])
    resumed = means(started(nodes, 4, world.bcast(exchange.state_dict())), [1])
    assert error(resumed, exact(nodes.size, [1])) < 0.2
    assert ("on every rank" in caplog.text) == (nodes.node_rank > 0)


def test_the_bits_may_change_between_steps(nodes):
    exchange = started(nodes, 2)
    exchange.bits = 8
    assert error(means(exchange, [0]), exact(nodes.size, [0])) < 0.02


def test_the_exchange_ends_with_its_communicator():
    with on_nodes("pairs") as comm:
        means(exchange := started(comm, 4), [0])
    with pytest.raises(ValueError, match="freed"):
        means(exchange, [1])


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:the communication time")
@pytest.mark.parametrize("bits", [1, 3])
def test_a_training_reports_the_mean_bytes_and_resumes_anywhere(nodes, comm, folder, bits):
    def run(ranks, epochs, name):
        values = {
            "model": {"hidden": [256, 128]},
            "train": {"epochs": epochs, "batch": 128, "lr": 0.05, "schedule": "constant"},
            "exchange": {"name": "few-bits", "bits": bits, "start_steps": 0},
            "run": {"dir": str(folder / name), "resume": name == "resumed" and epochs > 1},
        }
        return train(Config.model_validate(values), ranks)

    whole, _ = run(nodes, 2, "whole"), run(nodes, 1, "resumed")
    resumed = run(nodes, 2, "resumed")
    assert resumed.final_loss == whole.final_loss
    dense = whole.steps * 2 * (nodes.shape.nodes - 1) * 4 * whole.parameters / nodes.size
    assert resumed.dense_bytes_per_rank == pytest.approx(dense, rel=1e-3)
    assert resumed.bytes_sent_per_rank == pytest.approx(dense * bits / 32, rel=0.1)
    assert run(comm, 3, "resumed").final_loss < whole.final_loss
    longer = run(nodes, 4, "resumed")
    with comm.split(comm.rank // 2) as fewer:
        if comm.rank < 2:
            assert run(fewer, 6, "resumed").final_loss < longer.final_loss
