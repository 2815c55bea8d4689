"""The exact all-reduce between hosts, on arrays with zeros."""

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.accel import speedup
from pages.whole_runs import embedding_speedup

COLUMNS = {
    "own part": "one slice per rank",
    "30% of the entries": "30% of the entries",
    "1% of the entries": "1% of the entries",
    "5% of the rows": "5% of the rows",
}


def job_of(row: Result) -> tuple[str, ...]:
    """Return the first cells of a row's line."""
    return row["mpi"], str(row["gbit"])


def lowest_speedups(result: Result) -> str:
    """Return a table with a line for each job."""
    rows = [row for row in result["rows"] if (row["dtype"], row["hosts"]) == ("float64", 2)]
    lines = []
    for job in dict.fromkeys(map(job_of, rows)):
        own = [row for row in rows if job_of(row) == job]
        gains = (min(speedup(row) for row in own if row["nonzero"] == one) for one in COLUMNS)
        lines.append([*job, *(f"{gain:.2f}" for gain in gains)])
    return table(["library", "Gbit/s", *COLUMNS.values()], lines)


def texts() -> dict[str, str]:
    """Return the paragraphs and the table."""
    result = read("zeros")
    return {
        "zeros": wrapped(
            "These are the lowest speedups of our exact all-reduce over the library's, in place, "
            "for 1 to 64 MB of float64. Each column says what is nonzero on a rank. Two hosts "
            f"share {hardware(result)}. The speed of this machine's memory "
            "varies by a factor of two or more, and with it the figures for the sparsest arrays."
        ),
        "zeros table": lowest_speedups(result),
        "zeros example": wrapped(
            "Between two hosts at 1 Gbit/s, the loop of `examples/embedding.py` runs "
            f"{speedup(result['example']):.1f} times as fast under `paropt_hpc.accel` as under "
            "plain mpi4py, with the same checksum. That includes the setup in its first sum. "
            "On an emulated link of that speed, it runs "
            f"{embedding_speedup():.1f} times as fast as with `PAROPT_SKIP_ZEROS=0`."
        ),
    }
