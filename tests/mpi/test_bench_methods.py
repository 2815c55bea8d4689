"""`paropt bench` times the methods of `Averager` in the form in which they settle."""

import json

import numpy as np
import pytest
from fake_clock import known_times
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.bench import methods, output, run, terminal_output, timing
from paropt_hpc.bench.collective_baselines import METHODS
from paropt_hpc.bench.kernel_cases import rank_threads, using_threads
from paropt_hpc.bench.method_tables import ONE_NODE, sweeps_of
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ParoptError

pytestmark = pytest.mark.ranks(2, gate=(3,))

WORLD = MPI.COMM_WORLD


def bench(names=METHODS, lengths=(8192,), node_size=1, seconds=1e-9):
    with Communicator(WORLD, node_size=node_size) as comm:
        return run.run_bench(comm, seconds, names, lengths, kernels=False)


@pytest.mark.parametrize("node_size", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
def test_each_row_names_the_form_that_was_sent(node_size, tmp_path, caplog):
    measured = bench(lengths=(2, 4, 8192), node_size=node_size)
    sweeps = sweeps_of(measured.rows)
    assert [[case.own.bytes for case in one] for one in sweeps.values()] == 4 * [[16_384, 32_768]]
    cases = [one[-1] for one in sweeps.values()]
    assert [case.own.form for case in cases] == ["quantized", "changes", "topk", "changes"]
    if node_size == 1:
        shares = [case.own.sent_bytes / case.exact.sent_bytes for case in cases]
        assert shares[:2] == pytest.approx([0.13, 0.13], abs=0.015)
        assert shares[2] < 0.06
    assert not caplog.records
    assert ONE_NODE not in terminal_output.summary_of(measured)
    output.save(measured, tmp_path)
    rows = json.loads((tmp_path / "bench.json").read_text())["rows"]
    assert {(row["candidate"], row["form"]) for row in rows if row["baseline"]} == {
        ("Allreduce", "dense")
    }


def test_one_node_compresses_nothing_and_says_so():
    measured = bench(node_size=None)
    assert {row.form for row in measured.rows} == {"dense"}
    assert ONE_NODE in terminal_output.summary_of(measured)
    assert ONE_NODE in output.text_of(measured)


@pytest.mark.parametrize(("requested", "expected"), [("3", 3), ("", 2)])
def test_the_methods_run_on_the_threads_that_their_rows_name(monkeypatch, requested, expected):
    seen, real = set(), Averager.__call__
    monkeypatch.setattr(
        Averager, "__call__", lambda *x, out: seen.add(rank_threads()) or real(*x, out=out)
    )
    monkeypatch.setattr(methods, "cores_per_rank", lambda _: 2)
    monkeypatch.setenv("OMP_NUM_THREADS", requested)
    with using_threads(3):
        measured = bench(["method_gossip"])
    assert seen == {measured.rows[1].threads} == {expected}
    assert ("OMP_NUM_THREADS=2" in terminal_output.summary_of(measured)) == (expected == 2)


@pytest.mark.parametrize("is_correlated", [False, True])
def test_every_call_gets_new_values(is_correlated):
    noise = methods.Noise(20_000, np.random.default_rng(0), is_correlated=is_correlated)
    rows = np.array([noise.rewrite() or noise.x.copy() for _ in range(4)])
    assert len({row.tobytes() for row in rows}) == 4
    assert np.corrcoef(rows)[np.triu_indices(4, 1)] == pytest.approx(int(is_correlated), abs=0.04)


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("factor", [1, 0, np.nan])
def test_a_wrong_result_is_not_timed(monkeypatch, name, factor):
    call = "gradients" if name == "method_gossip" else "__call__"
    real = getattr(Averager, call)

    def spoil(average, x, out, **at):
        real(average, x.copy(), out=np.empty_like(x), **at)
        x *= factor

    monkeypatch.setattr(methods, "_MAX_STEPS", 2)
    monkeypatch.setattr(Averager, call, spoil)
    with pytest.raises(ParoptError, match="the result is wrong"):
        bench([name])


def test_it_prints_settled_times_and_settling_counts_toward_the_limit(monkeypatch):
    clock = known_times(monkeypatch, methods, run, timing)

    def cost(average, x, out):
        if not average._method.compresses:
            return 12e-3 * x.size / 4096
        # The last rank is the slowest, and the steps before the method has settled are slower.
        is_slow = average._engine.calls < 70
        return (10 if is_slow else 2 + 2 * (WORLD.rank == WORLD.size - 1)) * 1e-3 * x.size / 4096

    class Library(MPI.Intracomm):
        Allreduce = clock.slowed(MPI.Intracomm.Allreduce, lambda _, __, x: 20e-3 * x.size / 4096)

    clock.slow_down(Averager, "__call__", cost)
    monkeypatch.setattr(MPI, "COMM_WORLD", Library(WORLD))
    monkeypatch.setattr(run, "METHOD_SWEEP", (4096, 8192, 16_384))
    monkeypatch.setattr(run, "_MAX_REPEATS", 3)
    monkeypatch.setattr(run, "_crowding", lambda *_: "")
    monkeypatch.setattr(run, "_queued_seconds", lambda: 0.0)
    with using_threads(1):
        text = " ".join(
            terminal_output.summary_of(bench(["method_quantized"], (), seconds=5)).split()
        )
    assert "| quantized | quantized | 1 | 32 KiB | 8.00 | 40.0 | 5.00 | 24.0 |" in text
    assert "quantized: pays from 16 KiB on, with a speedup of 3.0 at 32 KiB" in text
    assert "The methods need more --seconds" in text


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("names", "kernels", "node_size", "expected"),
    [
        (["method_topk", "gather"], True, 1, [35, 0.8 * 90, 80]),
        (["method_topk", "gather"], False, 1, [35, 90, 80]),
        (["method_topk"], False, None, [100, 90, 80]),
    ],
)
def test_methods_collectives_and_kernels_share_the_time(
    monkeypatch, names, kernels, node_size, expected
):
    clock, limits, sizes = known_times(monkeypatch, run), [], []

    def ascend(subjects, timer, seconds, lengths=(), **options):
        limits.append(seconds)
        sizes.append([4 * n for n in lengths])
        clock.sleep(10)
        return [[]] if "preparing" in options else []

    monkeypatch.setattr(run, "_ascend", ascend)
    monkeypatch.setattr(run.device, "count", lambda: 0)
    monkeypatch.setattr(run.driver, "has_gpu", lambda: False)
    with Communicator(WORLD, node_size=node_size) as comm:
        run.run_bench(comm, 100, names, kernels=kernels)
    assert limits == pytest.approx(expected)
    mebibytes = [0.25, 1, 4, 16, 64] if node_size else [4]
    assert [size / 2**20 for size in sizes[0]] == mebibytes
    assert sizes[1] == [8, *(64 * 4**step for step in range(11))]
