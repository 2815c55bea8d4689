"""The speed of `Averager` on one array of a simulation."""

from collections import defaultdict

from harness.layout import hardware, span, table, wrapped
from harness.results import read

STEPS = {
    "dense": "exact mean",
    "noise": '`"quantized"`, uncorrelated',
    "copies": '`"quantized"`, delta encoding',
}


def texts() -> dict[str, str]:
    """Return the table, whose cells cover the layouts, and its caption."""
    result = read("simulation_arrays")
    lines: dict[tuple[str, ...], dict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
    for row in sorted(result["rows"], key=lambda row: list(STEPS).index(row["step"])):
        line = STEPS[row["step"]], row["place"], row["dtype"]
        lines[line][row["side"] ** 3].append(row["baseline_s"] / row["own_s"])
    del lines[STEPS["noise"], "10 Gbit/s", "float32"]  # method_speed.py has that
    for dtype in "float32", "float64":
        del lines[STEPS["dense"], "10 Gbit/s", dtype]  # dense_sums.py has that
    sizes = sorted({size for cells in lines.values() for size in cells})
    rows = [(*line, *(span(cells[size]) for size in sizes)) for line, cells in lines.items()]
    short = (
        row for row in result["rows"] if (row["step"], row["side"] ** 3) == ("noise", sizes[0])
    )
    by_means = span(row["baseline_mean_s"] / row["own_mean_s"] for row in short)
    return {
        "simulation arrays means": wrapped(
            "The quantized method uses [delta encoding](../../docs/mpi/averager.md#quantization) "
            "in its first steps, and for as long as successive arrays are correlated. It tests "
            "that in three of every eight steps, and the table's medians hide this cost. By the "
            f"mean times, its speedup on uncorrelated arrays of {sizes[0]:,} entries is {by_means}."
        ),
        "simulation arrays": wrapped(
            "These are the speedups of the exchange alone, in place, over a mean by MPICH's "
            f"`Allreduce` on the same cube of so many entries. Two ranks share {hardware(result)}. "
            "A range covers the layouts: C order, Fortran order and the interior of an array with "
            "ghost cells."
        ),
        "simulation arrays table": table(
            ("step", "link", "dtype", *(f"{n:,}" for n in sizes)), rows
        ),
    }
