"""Whether `paropt bench` says that compression pays, for given times."""

import pytest
from matplotlib.text import Text

from paropt_hpc.bench import output, terminal_output
from paropt_hpc.bench.chart import chart
from paropt_hpc.bench.collective_baselines import COLLECTIVES, METHODS
from paropt_hpc.bench.collective_selection import chosen_names
from paropt_hpc.bench.method_tables import by_size, summary
from paropt_hpc.bench.run import Measured
from paropt_hpc.bench.timing import Row


def sweep(title, times, form="quantized"):
    """Return rows from 1 KiB on, in which Allreduce takes 20 s and the exact mean 10."""
    rows = []
    for number, seconds in enumerate(times):
        size = 1024 << number
        sides = ("exact mean", 10, "dense"), ("Averager", seconds, form), ("Allreduce", 20, "dense")
        for name, median, sent in sides:
            row = Row("", f"Averager: {title}, {size}", name, name == "Allreduce", median, 0, size)
            row.bus_bandwidth, row.form, row.threads = 1, sent, 16
            row.sent_bytes = {"Averager": 256, "exact mean": 2 * size}.get(name)
            rows.append(row)
    return rows


def measured(rows, warning=""):
    return Measured({"nodes": 2}, rows, [], warning)


@pytest.mark.parametrize("text_of", [summary, by_size])
@pytest.mark.parametrize(
    ("times", "form", "said"),
    [
        ((5, 15, 8, 4), "topk", "a: pays from 4 KiB on, with a speedup of 2.5 at 8 KiB"),
        ((15, 5), "topk", "a: pays with a speedup of 2.0 at 2 KiB"),
        ((5, 15), "topk", "a: pays only at 1 KiB"),
        ((15, 9.5), "topk", "Compression does not pay here"),
        ((5, 5), "dense", "Compression does not pay here"),
    ],
)
def test_a_method_must_beat_both_exact_ways(text_of, times, form, said):
    rows = sweep("a", times, form) + sweep("b", (12, 12))
    assert said in text_of(measured(rows))
    assert "pay" not in text_of(measured(rows, "disturbed"))


def test_a_row_names_all_forms_of_its_steps():
    assert "| Top-k, quantized |      16 |" in summary(measured(sweep("a", [1], "topk, quantized")))


def figures(text):
    lines = (line for line in text.splitlines() if line.startswith("|"))
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines][2:]


def test_the_screen_has_the_largest_size_and_the_file_all_with_their_bytes():
    found = measured(sweep("a", (5, 8), "changes") + sweep("b", [16], "dense"))
    expected = [
        ["a", "delta-encoded", "16", "1 KiB", "5000", "20000", "4.00", "10000", "12.5%"],
        ["a", "delta-encoded", "16", "2 KiB", "8000", "20000", "2.50", "10000", "6.2%"],
        ["b", "uncompressed", "16", "1 KiB", "16000", "20000", "1.25", "10000", ""],
    ]
    assert figures(by_size(found)) == expected
    assert figures(summary(found)) == [line[:-1] for line in expected[1:]]
    assert "- b: does not pay\n" in summary(found)


def test_a_method_is_compared_with_allreduce_where_it_beats_the_exact_mean():
    rows = sweep("a", (2, 4))
    rows[-1].median_s = 6
    assert "a: pays from 1 KiB on, with a speedup of 1.5 at 2 KiB" in summary(measured(rows))


def test_methods_on_gpus_have_a_line_for_each_route():
    rows = []
    for size, times in (8, (2, 4, 6)), (64, (5, 8, 40)):
        for name, ms in zip(("NCCL", "host", "ncclAllReduce"), times, strict=True):
            row = Row(
                "", f"GPU method: a, {size}", name, name == "ncclAllReduce", ms / 1e3, 0, size
            )
            row.bus_bandwidth, row.form = 1, "topk"
            rows.append(row)
    expected = [
        ["a", "Top-k", "NCCL", "8 B", "2.00", "6.00", "3.00"],
        ["a", "Top-k", "host", "8 B", "4.00", "6.00", "1.50"],
        ["a", "Top-k", "NCCL", "64 B", "5.00", "40.0", "8.00"],
        ["a", "Top-k", "host", "64 B", "8.00", "40.0", "5.00"],
    ]
    about = dict.fromkeys(["ranks", "nodes", "cores", "processor", "numpy", "mpi"], 2)
    found = Measured(about, rows, [])
    assert figures(output.text_of(found)) == expected
    assert figures(terminal_output.summary_of(found)) == expected[2:]


def test_one_word_selects_all_methods():
    assert chosen_names(["methods,gossip"], [*COLLECTIVES, *METHODS]) == [*METHODS, "gossip"]


@pytest.mark.parametrize("sizes", [(), (8,), (8, 16)])
@pytest.mark.parametrize("on_one_node", [False, True])
def test_the_picture_has_the_methods_unless_they_repeat_the_exact_mean(sizes, on_one_node):
    others = [
        Row("", f"{work}, {n}", name, name == "MPI", 1, 1, n, bus_bandwidth=n)
        for work in range(9)
        for n in sizes
        for name in ("auto", "MPI")
    ]
    figure = chart(others + sweep("a", (5, 4), "changes"), "", on_one_node=on_one_node)
    text = "\n".join(one.get_text() for one in figure.findobj(Text))
    assert len(figure.axes) <= 6
    is_shown = not (on_one_node and others)
    assert ("a: delta-encoded" in text) == ("16 thread(s)" in text) == is_shown
    assert ("nothing is compressed" in text) == (on_one_node and is_shown)
