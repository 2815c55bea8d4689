"""The exact all-reduce between hosts, on arrays with and without zeros."""

from harness.layout import hardware, table, wrapped
from harness.results import Result, read
from pages.accel import speedup


def job_of(row: Result) -> tuple[str, ...]:
    """Return the first cells of a row's line."""
    return row["mpi"], str(row["hosts"]), str(row["gbit"]), row["dtype"]


def lowest_speedups(rows: list[Result]) -> str:
    """Return a table with a line for each job."""
    columns, lines = [*dict.fromkeys(row["nonzero"] for row in rows)], []
    for job in dict.fromkeys(map(job_of, rows)):
        own = [row for row in rows if job_of(row) == job]
        gains = ([speedup(row) for row in own if row["nonzero"] == one] for one in columns)
        lines.append([*job, *(f"{min(each):.2f}" if each else "-" for each in gains)])
    return table(["library", "hosts", "Gbit/s", "dtype", *columns], lines)


def lowest_at_1_gbit(nonzero: str) -> float:
    """Return the worst speedup on two hosts in the manual's table."""
    case = {"hosts": 2, "gbit": 1, "dtype": "float64", "nonzero": nonzero}
    return min(speedup(row) for row in read("zeros")["rows"] if case.items() <= row.items())


def texts() -> dict[str, str]:
    """Return the manual's paragraph and table, and the table of the other jobs."""
    result = read("zeros")
    main = [row for row in result["rows"] if (row["hosts"], row["dtype"]) == (2, "float64")]
    return {
        "zeros": wrapped(
            "These are the lowest speedups of the exact all-reduce over the library's, in place, "
            "at sizes from 1 to 64 MB. Each column says what is nonzero on a rank. The hosts share "
            f"{hardware(result)}, which are the limit at 100 Gbit/s. At 1 Gbit/s, the loop of "
            f"`examples/embedding.py` runs {speedup(result['example']):.1f} times as fast under "
            "`paropt_hpc.accel`, with the same checksum. The speed of this machine's memory varies "
            "by a factor of two or more, and with it the figures for the sparsest arrays."
        ),
        "zeros table": lowest_speedups(main),
        "further zeros": lowest_speedups([row for row in result["rows"] if row not in main]),
    }
