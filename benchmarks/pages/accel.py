"""The speed of unchanged mpi4py programs under ``paropt_hpc.accel``."""

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

PLACES = {"node": "one node", "hosts": "two hosts, 10 Gbit/s"}
COLUMNS = {  # whether the call is the lowercase one, and its baseline
    "`Allreduce`": (False, "mpi4py"),
    "`allreduce`": (True, "mpi4py"),
    "`Allreduce`, over `Communicator`": (False, "Communicator"),
}


def speedup(row: Result) -> float:
    """Return the speedup over a row's baseline."""
    return row["baseline_s"] / row["seconds"]


def cells(rows: list[Result], mpi: str, place: str) -> list[str]:
    """Return the line of one job."""
    speedups: dict[tuple[bool, str], list[float]] = {column: [] for column in COLUMNS.values()}
    for row in rows:
        if (row["mpi"], row["place"]) == (mpi, place):
            speedups[row["call"] == "lowercase", row["baseline"]].append(speedup(row))
    texts = {column: span(values, ".2f") for column, values in speedups.items()}
    if place == "hosts":
        texts[COLUMNS["`Allreduce`"]] = "see [dense exact sums](#dense-exact-sums)"
    return [mpi, PLACES[place], *texts.values()]


def texts() -> dict[str, str]:
    """Return the table, and a paragraph before and after that of the calls."""
    result = read("accel")
    taken = [row for row in result["rows"] if row["taken"] and row["call"] != "tensor"]
    tensor = next(row for row in result["rows"] if row["call"] == "tensor")
    left = [row["seconds"] - row["baseline_s"] for row in result["rows"] if not row["taken"]]
    jobs = dict.fromkeys((row["mpi"], row["place"]) for row in taken)
    sizes = span((row["bytes"] / 2**20 for row in taken), ".0f")
    hosts, emulated = (speedup(result["example"][link]) for link in ("hosts", "emulated"))
    return {
        "accel": wrapped(
            "These are the speedups of [`paropt_hpc.accel`](../mpi/accel.md) over mpi4py, for "
            f"exact sums of {sizes} MB of float64. The last column compares it with a direct call "
            f"of `Communicator.allreduce`. Two ranks run on {hardware(result)}. A short call, "
            f"which is left to the library, takes up to {1e6 * max(left):.1f} microseconds longer. "
            f"On one node, `allreduce` sums a tensor of 2.6 MB {speedup(tensor):.1f} times as fast."
        ),
        "accel table": table(
            ["library", "ranks on", *COLUMNS], [cells(taken, *job) for job in jobs]
        ),
        "accel example": wrapped(
            f"With `--rtol 1e-4`, `examples/deconvolution.py` runs {hosts:.1f} times as fast as "
            "under plain mpi4py, from launch to exit, on two hosts at 1 Gbit/s. On an emulated "
            f"link of that speed, it runs {emulated:.1f} times as fast as with exact sums."
        ),
    }
