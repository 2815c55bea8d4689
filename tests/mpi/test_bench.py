"""All ranks of `paropt bench` measure the same cases."""

from unittest.mock import Mock

import numpy as np
import pytest

from paropt_hpc.bench.collective_baselines import COLLECTIVES, plain_calls
from paropt_hpc.bench.collectives import Sweeps
from paropt_hpc.bench.run import run_bench
from paropt_hpc.bench.timing import Timer
from paropt_hpc.comm import Communicator, world
from paropt_hpc.errors import ParoptError
from paropt_hpc.experiments.calibration import measure_link

pytestmark = pytest.mark.mpi


def test_all_ranks_have_the_times_of_the_slowest(monkeypatch):
    monkeypatch.setattr("paropt_hpc.bench.run.LENGTHS", (5000,))
    with world() as comm:
        measured = run_bench(comm, 1e-9)
        rows = measured.rows
        assert len({*comm.gather_texts(str([row.median_s for row in rows]))}) == 1
    about = measured.provenance
    assert (about["ranks"], about["nodes"]) == (comm.size, comm.shape.nodes)
    assert (about["mpi"] is None) == (comm.size == 1)
    assert any(row.is_kernel for row in rows)
    # The kernels have reached their only length, and a barrier has no length.
    notes = (note for note in measured.notes if note.startswith("Longer vectors"))
    short = [work for note in notes for work in note[:-1].partition("--seconds: ")[2].split("; ")]
    titles = [one.title or name for name, one in COLLECTIVES.items() if name != "barrier"]
    assert [work for work in short if "GPU" not in work] == (titles if comm.size > 1 else [])
    reductions = {row.candidate for row in rows if "all-reduce" in row.case}
    assert reductions == ({"ring", "auto", "MPI"} if comm.size > 1 else set())
    for row in rows:
        if row.work in ("all-reduce", "sparse sum"):
            assert row.bus_bandwidth == pytest.approx((2 - 2 / comm.size) * 8 / row.median_s)


class Scripted(Timer):
    """Makes each call once. The baseline and the last setting take 1 s, and all others 2 s."""

    def measure(self, calls, before):
        for call in calls.values():
            before()
            call()
        *others, baseline = calls
        fast = [baseline, *[name for name in others if "=" in name][-1:]]
        return {name: [1.0 if name in fast else 2.0] for name in calls}


def swept(name, n=20_001):
    with world() as comm:
        timer = Scripted("", slowest=lambda seconds: 1.0)
        sweeps = Sweeps(comm, timer, gpu=False, names=[name])
        sweeps.subjects()[0](n)
    return timer.rows, sweeps.losses


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", COLLECTIVES)
def test_a_loss_gets_a_setting_that_has_run_for_this_collective(name):
    expected = {
        "allreduce": 'algorithm="mpi"',
        "iallreduce": 'algorithm="shared"',
        "sparse_allreduce": 'scheme="dense"',
        "allreduce_rtol": "rtol=None",
        "allreduce_4bit": "bits=None",
        "gossip_4bit": "bits=None",
        "topk_2bit": "density=None, bits=None",
    }
    assert {loss.setting for loss in swept(name)[1]} == {expected.get(name)}


@pytest.mark.ranks(2, 3)
@pytest.mark.mpi(min_size=2)
def test_the_bus_bytes_are_those_of_nccl_tests():
    x = np.zeros(12_000, np.float32)
    with world() as comm:
        calls = {name: one.prepare(comm, x) for name, one in COLLECTIVES.items()}
        others = comm.size - 1
    part, neighbors = others / (others + 1), min(others, 2)
    sums = "allreduce", "allreduce_rtol", "allreduce_zeros", "allreduce_4bit", "iallreduce"
    rings = "gossip", "gossip_4bit", "gossip_exact", "neighbor_exchange_bytes"
    shares = dict.fromkeys(calls, part) | {"broadcast": 1} | dict.fromkeys(rings, neighbors)
    shares |= dict.fromkeys([*sums, "sparse_allreduce", "topk_2bit"], 2 * part)
    assert {name: one.bus_share for name, one in calls.items()} == pytest.approx(shares)
    compressing = "allreduce_rtol", "allreduce_zeros", "allreduce_4bit", "topk_2bit", "gossip_4bit"
    sent = {name: shares[name] * x.nbytes for name in compressing}
    sent["sparse_allreduce"] = 120 * (4 + 4) * others
    found = {name: one.baseline_bytes for name, one in calls.items() if one.baseline_bytes}
    assert found == pytest.approx(sent)
    counts = {name: one.collectives_per_call for name, one in calls.items()}
    assert counts == dict.fromkeys(calls, 1) | {"broadcast": 2, "gather": 2, "scatter": 2}
    assert [name for name, one in calls.items() if not one.is_exact] == [*compressing[2:]]
    assert [name for name, one in calls.items() if one.is_sparse] == ["topk_2bit"]
    assert (calls["allreduce_zeros"].density, calls["allreduce"].density) == (0.01, 1)
    assert (calls["allreduce_rtol"].rtol, calls["allreduce"].rtol) == (1e-4, 0)


@pytest.mark.parametrize("name", ["broadcast", "gather", "scatter"])
def test_the_first_and_the_last_rank_are_roots(name):
    comm = Mock(size=5)
    ours, _ = plain_calls(comm, "x", "y", "part")[name]
    ours()
    assert [call.args[-1] for call in getattr(comm, name).call_args_list] == [0, 4]


def test_a_length_is_rounded_up_to_equal_parts_or_for_compression():
    assert [COLLECTIVES["allgather"].fit(n, 5) for n in (11, 15)] == [15, 15]
    assert [COLLECTIVES["topk_2bit"].fit(n, 5) for n in (11, 4097)] == [4096, 4097]
    assert COLLECTIVES["broadcast"].fit(11, 5) == 11


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("n", "is_tried"), [(1 << 18, True), ((1 << 18) + 1, False)])
def test_recursive_doubling_is_tried_up_to_1_mib(n, is_tried):
    with world() as comm:
        settings = COLLECTIVES["allreduce"].prepare(comm, np.empty(n, np.float32)).settings
    assert ('algorithm="recursive_doubling"' in settings) == is_tried
    assert 'algorithm="ring"' in settings


ONE_OF_EACH_CHECK = "allreduce", "allreduce_rtol", "allreduce_4bit", "topk_2bit", "allgather_bytes"


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in ONE_OF_EACH_CHECK else pytest.mark.medium)
        for name in COLLECTIVES
        if name != "barrier"
    ],
)
def test_a_collective_that_does_nothing_is_not_timed(monkeypatch, name):
    real = COLLECTIVES[name]

    def idle(comm, x):
        return real.prepare(comm, x)._replace(ours={"idle": lambda: None})

    monkeypatch.setitem(COLLECTIVES, name, real._replace(prepare=idle))
    with pytest.raises(ParoptError, match="the result is wrong"):
        swept(name)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("name", "least", "most"),
    [
        ("allreduce_4bit", 0.12, 0.15),
        ("gossip_4bit", 0.12, 0.15),
        ("topk_2bit", 0.01, 0.05),
        ("sparse_allreduce", 0.005, 0.05),
    ],
)
def test_the_sent_bytes_are_the_compressed_ones(name, least, most):
    own = swept(name)[0][0]
    assert least < own.sent_bytes / own.median_s / own.bus_bandwidth < most


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", ["gossip", "gossip_4bit", "gossip_exact"])
@pytest.mark.parametrize("factor", [1, 0.5])
def test_gossip_must_mix_and_keep_the_mean(monkeypatch, name, factor):
    monkeypatch.setattr("paropt_hpc.train.Averager.__call__", lambda _, x, out: x.__imul__(factor))
    with pytest.raises(ParoptError, match="the result is wrong"):
        swept(name)


@pytest.mark.mpi(min_size=3)
def test_on_nodes_of_several_ranks_gossip_is_also_timed_between_nodes():
    from mpi4py import MPI

    with Communicator(MPI.COMM_WORLD, node_size=2) as comm:
        measured = run_bench(comm, 1e-9, ["gossip", "gossip_4bit"], (2, 20_000), kernels=False)
    by_nodes, by_ranks, _ = measured.rows[-3:]
    assert (by_nodes.candidate, by_ranks.candidate) == ("hierarchical", "Averager")
    assert 0 < by_nodes.sent_bytes < by_ranks.sent_bytes
    assert any("strategy.hierarchical = true" in note for note in measured.notes)


@pytest.mark.mpi(min_size=2)
def test_the_rounded_sum_shows_its_measured_error():
    from mpi4py import MPI

    from paropt_hpc.bench import output, terminal_output

    with Communicator(MPI.COMM_WORLD, node_size=1) as comm:
        measured = run_bench(comm, 1e-9, ["allreduce_rtol"], (50_000,), kernels=False)
    own, baseline = measured.rows
    assert 1e-5 < own.error <= 1e-4
    assert own.sent_bytes < 0.6 * baseline.sent_bytes
    assert f"| {own.error:.1e} |" in output.text_of(measured)
    assert f"with rtol 1e-4 was {own.error:.1e}." in terminal_output.summary_of(measured)


@pytest.mark.mpi(min_size=2)
def test_chosen_sizes_are_all_measured_and_nothing_else():
    with world() as comm:
        rows = run_bench(comm, 1e-9, ["gossip_4bit", "barrier"], (1, 2, 5000), kernels=False).rows
    cases = [row.case for row in rows if row.baseline]
    assert cases == ["4-bit gossip, 4,096", "4-bit gossip, 5,000", "barrier, 0"]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("name", [name for name in COLLECTIVES if name != "barrier"])
def test_no_buffer_holds_only_zeros(monkeypatch, name):
    """A sum need not send zeros, so their time would flatter it."""
    real, has_values = COLLECTIVES[name], []

    def watched(comm, x):
        calls = real.prepare(comm, x)

        def watch(call):
            return lambda: has_values.extend(map(np.any, calls.buffers)) or call()

        ours = {key: watch(call) for key, call in calls.ours.items()}
        return calls._replace(ours=ours, baseline=watch(calls.baseline))

    monkeypatch.setitem(COLLECTIVES, name, real._replace(prepare=watched))
    with world() as comm:
        timer = Timer("", repeats=1, slowest=lambda seconds: 1e-9)  # gives the longest loops
        Sweeps(comm, timer, gpu=False, names=[name]).subjects()[0](4096)
    assert {*has_values} == {True}


@pytest.mark.mpi(min_size=2)
def test_the_advisor_times_neither_zeros_nor_values_that_keep_growing(monkeypatch):
    seen = set()
    with world() as comm, monkeypatch.context() as patch:
        real = comm.allreduce
        patch.setattr(comm, "allreduce", lambda x, *how: seen.update(x) or real(x, *how))
        measure_link(comm, 400)
    assert seen == {comm.size**calls for calls in range(4)}
