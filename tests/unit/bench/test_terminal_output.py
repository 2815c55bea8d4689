"""The tables that `paropt bench` prints."""

import json
from unittest.mock import Mock

import pytest

from paropt_hpc.bench.mpi_advice import Slowdown
from paropt_hpc.bench.output import save, text_of
from paropt_hpc.bench.run import CHECKED, ONE_RANK, Measured
from paropt_hpc.bench.tables import NO_ADVICE, rate, table
from paropt_hpc.bench.terminal_output import summary_of
from paropt_hpc.bench.timing import Row

MACHINE = {"ranks": 6, "nodes": 2, "cores": 8, "threads": 1}
MACHINE |= {"processor": "Zen", "numpy": "2.1", "mpi": "MPICH"}
TITLE = "6 rank(s) on 2 node(s) with 8 cores (Zen), NumPy 2.1, MPICH"


def collective(work, size, **microseconds):
    return [
        Row(
            "",
            f"{work}, {size}",
            name,
            name == "MPI",
            us / 1e6,
            0,
            size,
            bus_bandwidth=size / us * 1e6,
        )
        for name, us in microseconds.items()
    ]


def kernel(work, baseline):
    own = Row("", f"{work}, 1", "select", False, 1e-3, 0, 4 * 10**8, share_of_bandwidth=0.25)
    return [own, Row("", own.case, baseline, True, 1e-2, 0, own.bytes)]


def printed(rows):
    """Return the lines of the tables that hold figures."""
    lines = summary_of(Measured(MACHINE, rows, [])).splitlines()
    return [" ".join(line.split()) for line in lines if line.startswith("|") and "." in line]


def test_the_allreduce_by_size_then_the_main_kernels_then_a_line_for_each_collective():
    rows = collective("gossip", 8, plain=1, default=4, MPI=2)
    rows += collective("gossip", 64, plain=1, default=5, MPI=2)
    rows += collective("gossip", 1024, plain=1, default=2, MPI=6)
    rows += collective("all-reduce", 8, ring=4, auto=2, MPI=1)
    rows += collective("all-reduce", 1024, ring=4, auto=2, MPI=8)
    rows += kernel("Top-k", "NumPy") + kernel("AdamW", "NumPy")
    assert printed(rows) == [
        "| 8 B | 2.0 | 0.0040 | 4.0 | 0.0020 | 1.0 | 0.0080 | 0.50 |",
        "| 1 KiB | 2.0 | 0.512 | 4.0 | 0.256 | 8.0 | 0.128 | 4.00 |",
        "| Top-k: select | 400 | 400 | 1600 | NumPy | 40.0 | 10.00 |",
        "| gossip | 1 KiB | 2.0 | 0.512 | 6.0 | 3.00 | 0.40 | 64 B |",
    ]


def test_no_collective_is_left_out():
    rows = [row for n in range(30) for row in collective(f"call {n}", 8, paropt=1, MPI=n + 1)]
    assert len(printed(rows)) == 30


def test_the_baseline_of_cupy_is_called_a_sort():
    measured = Measured(MACHINE, kernel("GPU Top-k", "CuPy argpartition"), [])
    for text in summary_of(measured), text_of(measured):
        assert "CuPy argpartition (full sort)" in text


def lines_of(text):
    """Return the heads and rows of the tables, without their alignment."""
    lines = (line for line in text.splitlines() if line.startswith("|") and "--" not in line)
    return [" ".join(line.split()) for line in lines]


def test_a_table_is_aligned_to_the_right_except_in_the_named_columns():
    assert table([["n", "name"], ["123", "a"]], left=("name",)).splitlines() == [
        "|   n | name |",
        "| --: | :--- |",
        "| 123 | a    |",
    ]


def test_a_rate_has_about_three_digits():
    values = None, 0.09, 0.1, 12.34, 99.99, 1234.4
    assert [*map(rate, values)] == ["", "0.0900", "0.100", "12.3", "100", "1234"]


def test_the_file_has_each_size_with_the_speedup_of_the_default_and_the_error():
    rows = collective("sum", 2000, ring=4, auto=2, MPI=5)
    rows += collective("rounded", 8, own=4, MPI=2) + collective("rounded", 64, own=8, MPI=32)
    rows[3].error, rows[5].error = 2e-5, 7e-5
    measured = Measured(MACHINE, rows, [])
    assert lines_of(text_of(measured)) == [
        "| sum, bytes | ring, us | bus GB/s | auto, us | bus GB/s | MPI, us | bus GB/s "
        "| speedup of auto |",
        "| 2,000 | 4.0 | 0.5000 | 2.0 | 1.0000 | 5.0 | 0.4000 | 2.50 |",
        "| rounded, bytes | own, us | bus GB/s | MPI, us | bus GB/s | speedup | error |",
        "| 8 | 4.0 | 0.0020 | 2.0 | 0.0040 | 0.50 | 2.0e-05 |",
        "| 64 | 8.0 | 0.0080 | 32.0 | 0.0020 | 4.00 | 7.0e-05 |",
    ]
    assert "The largest error with own was 7.0e-05.\n" in summary_of(measured)
    measured.provenance = MACHINE | {"nodes": 1}
    assert "7.0e-05; one node adds exactly.\n" in summary_of(measured)


@pytest.mark.parametrize(
    ("threads", "head", "cell"), [(1, "", ""), (4, " GB/s, 4 threads |", " 800 |")]
)
def test_a_kernel_is_shown_at_its_largest_size_beside_its_best_baseline(threads, head, cell):
    rows = [Row("", "AdamW, 0", name, name == "NumPy", 1, 0, 8) for name in ("select", "NumPy")]
    rows += kernel("AdamW", "NumPy")
    rows[2].median_s, rows[2].threaded_s = 2e-3, 5e-4
    rows.insert(3, Row("", "AdamW, 1", "slower", True, 1, 0, 4 * 10**8))
    rows[2].share_of_bandwidth = 0.125
    measured = Measured(MACHINE | {"threads": threads}, rows, [])
    assert lines_of(text_of(measured)) == [
        f"| kernel | MB | GB/s, 1 thread |{head} GB/s, copy | baseline | speedup |",
        f"| AdamW: select | 400 | 200 |{cell} 1600 | NumPy | 5.00 |",
    ]
    assert printed(rows) == ["| AdamW: select | 400 | 200 | 1600 | NumPy | 40.0 | 5.00 |"]


def test_a_barrier_has_no_bandwidth_and_gpus_have_a_column_for_each_route():
    rows = collective("GPU Averager: mean", 8, NCCL=1, host=2, MPI=3)
    rows += collective("GPU Averager: mean", 64, NCCL=40, host=50, MPI=60)
    rows += collective("GPU Averager: topk", 8, host=7, MPI=9)
    rows += collective("barrier", 0, paropt=2, MPI=3)
    assert lines_of(summary_of(Measured(MACHINE, rows, [])))[1:] == [
        "| barrier | 0 B | 2.0 | | 3.0 | 1.50 | 1.50 | 0 B |",
        "| Averager on GPUs, ms | size | NCCL | host | MPI |",
        "| mean | 64 B | 0.040 | 0.050 | 0.060 |",
        "| topk | 8 B | | 0.007 | 0.009 |",
    ]


@pytest.mark.parametrize(
    ("warning", "count", "said", "remedies"),
    [
        ("", 0, [], ""),
        ("", 2, ["The MPI library is repeatably faster in 2 case(s)."], ", remedies"),
        ("busy", 2, ["busy", NO_ADVICE], ""),
    ],
)
def test_the_screen_has_only_the_notes_on_what_is_missing(warning, count, said, remedies):
    missing = ["NCCL is skipped.", ONE_RANK, "The methods need more --seconds."]
    measured = Measured(MACHINE, [], ["Medians.", *missing], warning, count * [None])
    last = f"bench.md has all calls and sizes{remedies} and the notes."
    assert summary_of(measured).splitlines() == [TITLE, "", CHECKED, *missing, *said, last]


@pytest.mark.parametrize(("warning", "nodes"), [("", 2), ("busy", 1)])
def test_each_file_gets_its_content(tmp_path, monkeypatch, warning, nodes):
    chart = Mock()
    chart.return_value.savefig = lambda file, **options: file.write(b"picture")
    monkeypatch.setattr("paropt_hpc.bench.chart.chart", chart)
    rows = collective("sum", 8, auto=4, MPI=2)
    losses = [Slowdown("sum", "auto", 8, "Allreduce", 4, 2, None)]
    measured = Measured(MACHINE | {"nodes": nodes}, rows, [], warning, losses)
    assert save(measured, tmp_path)
    stored = json.loads((tmp_path / "bench.json").read_text())
    (ratio,) = stored["ratios"]
    assert ratio == {"case": "sum, 8", "ours": "auto", "best_baseline": "MPI", "ratio": 0.5}
    assert len(stored["losses"]) == (0 if warning else 1)
    assert (tmp_path / "bench.md").read_text() == text_of(measured) + "\n"
    assert (tmp_path / "bench.png").read_bytes() == b"picture"
    title = TITLE.replace("2 node", f"{nodes} node")
    chart.assert_called_once_with(rows, f"{title}\n{warning}", on_one_node=nodes == 1)
