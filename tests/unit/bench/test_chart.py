"""The curves and bars of the picture of `paropt bench`, for given times."""

import pytest

from paropt_hpc.bench.chart import chart
from paropt_hpc.bench.timing import Row


def rows_of(work, size, share=None, **microseconds):
    """Return the rows of a case, whose last one is the baseline; a collective has a bus `share`."""
    *_, baseline = microseconds
    rows = []
    for name, us in microseconds.items():
        row = Row("", f"{work}, {size}", name, name == baseline, us / 1e6, 0, size)
        row.bus_bandwidth = share and share * size / row.median_s
        rows.append(row)
    return rows


def curves(axes):
    lines = [line for line in axes.lines if not line.get_label().startswith("_")]
    return {line.get_label(): line.get_xydata().T.round(6).tolist() for line in lines}


def texts(labels):
    return [label.get_text() for label in labels]


def test_the_times_of_each_collective_stand_above_its_bandwidths():
    rows = []
    for factor, work in enumerate(["all-reduce", "gossip", "gather"], 1):
        rows += rows_of(work, 2048, 1.5, auto=2 * factor, MPI=4)
        rows += rows_of(work, 8192, 1.5, auto=3 * factor, MPI=24)
    figure = chart(rows, "machine\nwarning")
    assert texts(figure.texts) == ["machine\nwarning"]
    assert [axes.get_title() for axes in figure.axes] == 2 * ["all-reduce", "gossip", "gather"]
    cells = [axes.get_subplotspec().get_geometry()[:3] for axes in figure.axes]
    assert cells == [(2, 3, cell) for cell in range(6)]
    time, bandwidth = figure.axes[1::3]
    sizes = [2048, 8192]
    assert curves(time) == {"auto": [sizes, [4, 6]], "MPI": [sizes, [4, 24]]}
    assert curves(bandwidth) == {"auto": [sizes, [0.768, 2.048]], "MPI": [sizes, [0.768, 0.512]]}
    assert (time.get_ylabel(), bandwidth.get_ylabel()) == ("time, µs", "bus bandwidth, GB/s")
    assert [line.get_linestyle() for line in time.lines] == ["-", "--"]
    assert (time.get_xscale(), time.get_yscale()) == ("log", "log")
    ticks = dict(zip(time.get_xticks(), texts(time.get_xticklabels()), strict=True))
    assert ticks == {2048: "2 KiB", 8192: "8 KiB"}
    low, high = time.get_ylim()
    assert low < 4 < 24 < high


def test_the_collectives_without_a_panel_share_a_map_of_speedups():
    rows = rows_of("Top-k", 8, select=1, NumPy=2)
    for number in range(7):
        rows += rows_of(f"call {number}", 8, 1, ring=9, auto=2, MPI=number + 1)
        rows += rows_of(f"call {number}", 64, 1, ring=9, auto=4, MPI=number + 2)
    axes = chart(rows, "").axes
    titles = [*(f"call {number}" for number in range(4)), "speedup over mpi4py", "Top-k"]
    assert [panel.get_title() for panel in axes] == titles
    shared = axes[4]
    assert texts(shared.get_yticklabels()) == ["call 4", "call 5", "call 6"]
    speedups = [cells.get_array().round(6).tolist() for cells in shared.collections]
    assert speedups == [[2.5, 1.5], [3, 1.75], [3.5, 2]]
    assert shared.collections[1].get_offsets().tolist() == [[8, 1], [64, 1]]
    assert shared.get_ylim() == (2.5, -0.5)
    assert shared.collections[0].norm(1.0) == pytest.approx(0.5)  # equal times are white


def test_without_curves_each_call_has_a_bar_at_its_largest_size():
    rows = rows_of("gather", 8, 1, paropt=4, Gather=2)
    rows += rows_of("encode indices", 1000, rice=9, gaps=1)
    rows += rows_of("encode indices", 8000, rice=2, gaps=16)
    rows += rows_of("GPU decode indices", 6000, rice=1, gaps=3)
    (bars,) = chart(rows, "").axes
    assert [bar.get_width() for bar in bars.patches] == pytest.approx([0.5, 8, 3])
    assert texts(bars.get_yticklabels()) == [
        "gather: paropt (Gather)",
        "encode indices: rice (gaps)",
        "GPU decode indices: rice (gaps)",
    ]
    assert [*bars.lines[0].get_xdata()] == [1, 1]
    rates = chart(rows + rows_of("gather", 64, 1, paropt=4, Gather=2), "").axes[-1]
    assert rates.get_subplotspec().get_geometry()[:3] == (1, 3, 2)
    assert [bar.get_width() for bar in rates.patches] == pytest.approx([4, 0.5, 6, 2])
    assert [bar.get_center()[1] for bar in rates.patches] == pytest.approx(rates.get_yticks())
    assert [bar.get_alpha() < 1 for bar in rates.patches] == [False, True, False, True]
    assert texts(rates.texts) == ["4.00", "0.500", "6.00", "2.00"]
    assert texts(rates.get_yticklabels()) == 2 * ["rice", "gaps"]
    assert texts(rates.get_legend().get_texts()) == ["encode indices", "GPU decode indices"]
    bottom, top = rates.get_ylim()
    assert top < 0 < 3 < bottom


def test_the_methods_and_the_exact_mean_are_compared_with_allreduce():
    rows = rows_of("Averager: quantized", 8, 1, exact=3, Averager=4, Allreduce=12)
    rows += rows_of("Averager: gossip", 8, 1, exact=5, Averager=2, Allreduce=10)
    rows += rows_of("Averager: gossip", 64, 1, exact=20, Averager=5, Allreduce=30)
    for row in rows:
        row.candidate = row.candidate.replace("exact", "exact mean")
        row.form, row.threads = "quantized", 3
    (axes,) = chart(rows, "").axes
    assert curves(axes) == {
        "quantized": [[8], [3]],
        "gossip: quantized": [[8, 64], [5, 6]],
        "exact mean": [[8, 64], [2, 1.5]],
    }
    assert [*axes.lines[-1].get_ydata()] == [1, 1]
    assert axes.get_title() == "methods of Averager, 3 thread(s)"
    low, high = axes.get_ylim()
    assert low < 1 < 6 < high
