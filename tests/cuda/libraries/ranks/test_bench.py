"""`paropt bench` with arrays on a GPU."""

import cupy
import pytest

from paropt_hpc import Averager
from paropt_hpc.bench import methods, run
from paropt_hpc.bench.collectives import Sweeps
from paropt_hpc.bench.output import text_of
from paropt_hpc.bench.terminal_output import summary_of
from paropt_hpc.bench.timing import Timer
from paropt_hpc.comm import Communicator


class Losing(Timer):
    """Makes each call once. The baseline, which is the last, takes half as long as the others."""

    def measure(self, calls, before):
        for call in calls.values():
            before()
            call()
        *others, baseline = calls
        return {name: [2.0] for name in others} | {baseline: [1.0]}


@pytest.mark.mpi(min_size=2)
def test_only_the_all_reduce_is_timed_and_gets_no_advice(comm):
    timer = Losing("", slowest=lambda seconds: 1.0)
    sweeps = Sweeps(comm, timer, gpu=True)
    (subject,) = sweeps.subjects()
    subject(100)
    assert {row.case for row in timer.rows} == {"GPU all-reduce, 100"}
    assert not sweeps.losses


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    ("name", "sent"),
    [
        ("method_delta", "delta-encoded"),
        pytest.param("method_quantized", "quantized", marks=pytest.mark.slow),
        pytest.param("method_topk", "Top-k", marks=pytest.mark.slow),
        pytest.param("method_gossip", "delta-encoded", marks=pytest.mark.slow),
    ],
)
def test_a_method_is_timed_on_a_list_once_it_has_settled(name, sent, world, monkeypatch):
    calls, average = [], Averager.__call__

    def noted(self, arrays, **options):
        calls.append(arrays)
        return average(self, arrays, **options)

    monkeypatch.setattr(Averager, "__call__", noted)
    monkeypatch.setattr(run, "_MAX_REPEATS", 1)
    monkeypatch.setattr(methods, "_SETTLED_STEPS", 2)
    monkeypatch.setattr(run, "local_device", lambda _, count: world.rank % count)
    with Communicator(world, node_size=1) as comm:
        measured = run.run_bench(comm, 1e-9, [name], (2,), kernels=False)
    assert [type(one) for one in calls[0]] == [cupy.ndarray] * 2
    rows = {row.candidate: row for row in measured.rows if row.is_gpu_method}
    library = rows.pop("ncclAllReduce")
    assert list(rows) == ["PAROPT_NCCL=0", "PAROPT_NCCL=allreduce"]
    for text in summary_of(measured), text_of(measured):
        for route, row in rows.items():
            (line,) = (line for line in text.splitlines() if route in line)
            assert f" {sent} " in line
            assert line.strip(" |").endswith(f"{library.median_s / row.median_s:.2f}")
