"""Whether `paropt bench` says that compression pays, for given times."""

import pytest
from matplotlib.text import Text

from paropt_hpc.bench._comparisons import COLLECTIVES, METHODS
from paropt_hpc.bench._selection import chosen_names
from paropt_hpc.bench.chart import chart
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
