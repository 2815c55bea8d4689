"""`paropt bench`, and the timer that it shares with the benchmarks."""

import json
import re
import sys
from functools import partial
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
import typer
from fake_clock import known_times
from typer.testing import CliRunner

from paropt_hpc.bench import output, run, terminal_output
from paropt_hpc.bench.collective_baselines import COLLECTIVES, METHODS
from paropt_hpc.bench.mpi_advice import Slowdown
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
    losses = [Slowdown("allreduce", "auto", 16, "Allreduce", 2, 1, None)]
    measured = run.Measured(machine, rows, [], warning, losses)
    assert ("use mpi4py's" in output.text_of(measured)) != bool(warning)
    assert ("faster in 1 case" in terminal_output.summary_of(measured)) != bool(warning)


def test_disturbed_timings_get_a_warning():
    steady, scattered = ([run.Row("", "", "", False, median, 1, 8)] for median in (1.2, 3))
    assert not run.disturbance(steady, 0.01)
    assert "twice their minima" in run.disturbance(scattered, 0.01)
    assert "for a core for 50%" in run.disturbance(steady, 0.5)
    assert not run.disturbance(steady, 0.1)
    assert "for a core for 11%" in run.disturbance(steady, 0.11)


def test_timings_are_disturbed_if_over_a_tenth_are_over_twice_their_minima():
    rows = [run.Row("", "", "", False, median, 3, 8) for median in [6.1, 6.1] + 18 * [6]]
    assert not run.disturbance(rows, 0)
    assert ": 2 of 19 medians are more" in run.disturbance(rows[:-1], 0)


@pytest.mark.parametrize(
    ("cores", "load", "said"),
    [(1, 5, ""), (1, 5.5, "The node is busy"), (0, 9, "There are more ranks than cores")],
)
def test_a_crowded_node_gets_a_warning(monkeypatch, cores, load, said):
    monkeypatch.setattr(run, "cores_per_rank", lambda ranks: cores)
    monkeypatch.setattr(run, "os", Mock(cpu_count=lambda: 4, getloadavg=lambda: (load, 99, 0)))
    assert run._crowding(SerialCommunicator(), "").partition(",")[0] == said


@pytest.mark.parametrize(("text", "seconds"), [(b"7000000000 2500000000 31", 2.5), (b"", 0)])
def test_the_time_without_a_core_is_the_second_field_of_schedstat(monkeypatch, text, seconds):
    monkeypatch.setattr(run, "Path", lambda name: Mock(read_bytes=lambda: text))
    assert run._queued_seconds() == seconds


@pytest.mark.parametrize(("seconds", "reached"), [(103, [2, 4]), (104, [2, 4, 12]), (47, [2])])
def test_a_length_is_timed_if_preparing_and_five_turns_fit(monkeypatch, seconds, reached):
    clock, timer = known_times(monkeypatch, run), Timer("")
    budgets = []

    def subject(n):
        budgets.append(timer.budget_s)
        clock.sleep(4)
        timer.rows += [run.Row("", "", "", False, 9, part * n, n) for part in (0.25, 0.75)]

    # After 2 entries, 4 s have passed and 2 * (12 + 5 * 2) s are needed; after 4 entries,
    # 8 s and 3 * (12 + 5 * 4) s.
    (found,) = run._ascend([subject], timer, seconds, (2, 4, 12), preparing=lambda: 12)
    assert [rows[0].bytes for rows in found] == reached
    shares = [seconds / 3 / 6, (seconds - 4) / 2 / 3, (seconds - 8) / 2]
    assert budgets == pytest.approx(shares[: len(reached)])


def test_the_notes_name_only_what_applies(monkeypatch):
    monkeypatch.setattr(run.backend, "name", lambda: "native")
    plain = run._notes(SerialCommunicator(), "", kernels=False)
    assert plain[3:] == [run.ONE_RANK]
    monkeypatch.setattr(run.backend, "name", lambda: "reference")
    notes = run._notes(SerialCommunicator(), "", kernels=True)
    assert notes[3].startswith("A kernel's GB/s")
    assert notes[-1].startswith("These are the slow reference kernels")


@pytest.fixture
def command(tmp_path, monkeypatch):
    """A function that runs the command as the first of 6 ranks, 3 on each node of 72 MiB."""
    comm = MagicMock(rank=0, size=6, node_size=3, network=None)
    comm.__enter__.return_value = comm
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bench, "world", lambda: comm)
    memory = {"SC_PHYS_PAGES": 72 * 256, "SC_PAGE_SIZE": 4096}
    monkeypatch.setattr(bench, "os", Mock(sysconf=memory.get))
    monkeypatch.setattr(run, "run_bench", Mock())
    monkeypatch.setattr(output, "save", Mock())
    monkeypatch.setattr(terminal_output, "summary_of", lambda measured: "the summary")
    app = typer.Typer()
    app.command()(bench.bench_command)

    def invoke(flags):
        return CliRunner().invoke(app, flags.split(), catch_exceptions=False).output

    invoke.comm = comm
    return invoke


EVERYTHING = [*COLLECTIVES, *METHODS]


@pytest.mark.parametrize(
    ("flags", "expected", "kernels"),
    [
        ("", (60, EVERYTHING, ()), True),
        ("--seconds 0.5", (0.5, EVERYTHING, ()), True),
        ("--collectives gather --collectives methods", (60, ["gather", *METHODS], ()), False),
        ("--sizes 1K:4K --sizes 8", (60, EVERYTHING, (2, 256, 1024)), False),
        ("--collectives scatter --sizes 64 --kernels", (60, ["scatter"], (16,)), True),
    ],
)
def test_the_flags_choose_what_is_measured(command, flags, expected, kernels):
    command(flags)
    run.run_bench.assert_called_once_with(command.comm, *expected, kernels=kernels)
    _, folder = output.save.call_args.args
    assert re.fullmatch(r"runs/bench-\d{8}-\d{6}", str(folder))


@pytest.mark.parametrize("rank", [0, 1])
def test_only_the_first_rank_prints_and_writes(command, rank):
    command.comm.rank = rank
    printed = command("--dir a/b")
    assert ("the summary\nresults in a/b\n" in printed) == (rank == 0)
    assert Path("a/b").is_dir() == output.save.called == (rank == 0)


@pytest.mark.parametrize(
    ("flags", "job", "said"),
    [
        ("--sizes 3M", {}, "from 1 B to 2 MiB here"),
        ("--seconds 0", {}, "positive and finite, got 0"),
        ("--seconds inf", {}, "positive and finite, got inf"),
        ("--sizes 8", {"size": 1}, "collectives need several ranks"),
        ("", {"network": "1 Gbit/s"}, "PAROPT_LINK slows"),
    ],
)
def test_an_impossible_request_is_refused(command, flags, job, said):
    command.comm.configure_mock(**job)
    with pytest.raises(ConfigError, match=said):
        command(flags)
    assert not run.run_bench.called
