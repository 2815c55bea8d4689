"""`paropt bench`, and the timer that it shares with the benchmarks."""

import json
import sys
from functools import partial

import pytest

from paropt_hpc.bench import output, run, screen
from paropt_hpc.bench._advice import Loss
from paropt_hpc.bench.timing import Seconds, Timer
from paropt_hpc.cli import bench
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, ParoptError
from paropt_hpc.kernels import block_sync, few_bits, index_codec, quantize, topk

NO_TIME = 1e-9


@pytest.fixture(autouse=True)
def one_rank(monkeypatch):
    monkeypatch.setattr(bench, "world", SerialCommunicator)


def test_candidates_take_turns_and_the_first_does_not_count():
    clock = map(Seconds, range(100))
    calls = dict.fromkeys("ab", clock.__next__)
    assert Timer("", repeats=2).measure(calls) == {"a": [2, 4], "b": [3, 5]}
    assert Timer("", budget_s=0).measure(calls)["a"] == [8, 10, 12]


@pytest.mark.medium
def test_table_chart_and_json(tmp_path, capsys):
    bench.bench_command(tmp_path, NO_TIME)
    result = json.loads((tmp_path / "bench.json").read_text())
    table = (tmp_path / "bench.md").read_text()
    own, *baselines = (
        row["median_s"] for row in result["rows"] if row["case"].startswith("Top-k,")
    )
    assert result["ratios"][0]["ratio"] == min(baselines) / own
    assert f"{min(baselines) / own:.2f}" in table
    assert "need more --seconds" in table
    assert "All-reduce needs several ranks" in table
    printed = capsys.readouterr().out
    assert f"{min(one['ratio'] for one in result['ratios']):.2f} |" in printed
    assert printed.count("| NumPy ") + printed.count("| residual += ") == len(result["ratios"])
    assert "All-reduce needs several ranks" in printed
    assert (tmp_path / "bench.png").read_bytes().startswith(b"\x89PNG")


def test_every_kernel_stands_beside_its_baseline(monkeypatch):
    monkeypatch.setattr(run, "LENGTHS", (5000,))
    found = {}
    for row in run.run_bench(SerialCommunicator(), NO_TIME).rows:
        found.setdefault(row.case.partition(",")[0], set()).add(row.candidate)
    assert {"packed", "rice", "NumPy gaps"} <= found["encode indices"] & found["decode indices"]
    assert found["Top-k with error feedback"] == {"select", "residual += gradient"}
    assert found["quantise"] == found["dequantise"] == {"int8", "NumPy in place"}
    for work in ("encode", "average", "decode"):
        assert found[f"few bits {work}"] == {"4 bits", "NumPy bfloat16"}
    assert found["PeriodicSync select"] == {"fused", "NumPy argpartition"}
    assert found["PeriodicSync apply"] == {"fused", "NumPy in place"}


def forgetful_select(real, x, k, *residual, **options):
    return real(x, k, out=options.get("out"))


@pytest.mark.parametrize(
    ("module", "kernel", "wrong", "case"),
    [
        (topk, "select", lambda real, x, k, out: real(2 * x, k, out=out), "Top-k"),
        (topk, "select", forgetful_select, "Top-k with error feedback"),
        (index_codec, "decode", lambda real, *given: real(*given) + 1, "rice indices"),
        (quantize, "encode", lambda real, x, kind, out: real(-x, kind, out=out), "quantise"),
        (quantize, "decode", lambda *_: None, "dequantise"),
        (few_bits, "encode", lambda *_: None, "few bits encode"),
        (few_bits, "combine", lambda *_: None, "few bits average"),
        (few_bits, "decode", lambda real, *x: real(*x[:3], 0.5, x[4]), "few bits decode"),
        (block_sync, "select", lambda real, x, _, *more: real(x, 0, *more), "PeriodicSync select"),
        (block_sync, "apply", lambda *_: None, "PeriodicSync apply"),
    ],
)
def test_a_wrong_result_is_not_timed(monkeypatch, module, kernel, wrong, case):
    monkeypatch.setattr(run, "LENGTHS", (5000,))
    monkeypatch.setattr(module, kernel, partial(wrong, getattr(module, kernel)))
    with pytest.raises(ParoptError, match=f"^{case}, .* the result is wrong"):
        run.run_bench(SerialCommunicator(), NO_TIME)


def test_without_matplotlib_only_the_chart_is_missing(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    bench.bench_command(tmp_path, NO_TIME)
    assert {path.name for path in tmp_path.iterdir()} == {"bench.json", "bench.md"}
    assert "pip install matplotlib" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("folder", "seconds", "said"),
    [(".", 1, "exists"), ("bench.md/x", 1, "cannot write"), ("x", float("nan"), "positive")],
)
def test_refusals_lose_nothing(tmp_path, folder, seconds, said):
    (tmp_path / "bench.md").write_text("mine")
    with pytest.raises(ConfigError, match=said):
        bench.bench_command(tmp_path / folder, seconds)
    assert (tmp_path / "bench.md").read_text() == "mine"


def test_a_lack_of_time_costs_only_the_long_vectors_of_slow_subjects():
    timer = Timer("", repeats=1)

    def subject(name, seconds_per_entry):
        return lambda n: timer.case(
            name, {"a": lambda: Seconds(seconds_per_entry * n)}, {}, moved=n
        )

    rows = run._ascend([subject("slow", 1e-3), subject("fast", 1e-9)], timer, 600)
    assert [[length[0].bytes for length in own] for own in rows] == [[10**5], [*run.LENGTHS]]


def test_each_kernel_has_one_row_with_all_threads_and_a_copy(monkeypatch):
    monkeypatch.setattr(run, "LENGTHS", (5000, 9000))
    monkeypatch.setattr(run, "_MAX_REPEATS", 1)
    with run.using_threads(2):
        measured = run.run_bench(SerialCommunicator(), 600)
    own = [row for row in measured.rows if row.work == "AdamW" and not row.baseline][1]
    (line,) = (line for line in output.text_of(measured).splitlines() if "AdamW" in line)
    expected = [0.036, own.rate, own.threaded_rate, own.copy_rate]
    assert list(map(float, line.split("|")[2:6])) == pytest.approx(expected, rel=0.01, abs=1e-4)


@pytest.mark.parametrize("warning", ["", "disturbed"])
def test_disturbed_timings_give_no_advice(warning):
    machine = dict.fromkeys(["ranks", "nodes", "cores", "processor", "numpy", "mpi"], 1)
    sides = ("auto", False, 2, 2), ("MPI", True, 1, 1)
    rows = [run.Row("", "allreduce, 4", *side, 16, bus_bandwidth=1) for side in sides]
    losses = [Loss("allreduce", "auto", 16, "Allreduce", 2, 1, None)]
    measured = run.Measured(machine, rows, [], warning, losses)
    assert ("use mpi4py's" in output.text_of(measured)) != bool(warning)
    assert ("faster in 1 case" in screen.summary_of(measured)) != bool(warning)


def test_disturbed_timings_get_a_warning():
    steady, scattered = ([run.Row("", "", "", False, median, 1, 8)] for median in (1.2, 3))
    assert not run.disturbance(steady, 0.01)
    assert "twice their minima" in run.disturbance(scattered, 0.01)
    assert "for a core for 50%" in run.disturbance(steady, 0.5)
