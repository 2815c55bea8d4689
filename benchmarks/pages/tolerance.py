"""The all-reduce with a tolerance: the speed of a call, and the calls that solvers need."""

from itertools import product

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read, stored_runs

POWERS = 13, 14, 17, 20, 23


def speedup(row: Result, name: str) -> float:
    """Return that of a candidate over the library's all-reduce."""
    return row["median_s"]["Allreduce"] / row["median_s"][name]


def of_calls(runs: list[Result]) -> str:
    """Return the table of the speedups."""
    lines = []
    for run, dtype in product(runs, ("float64", "float32")):
        rows = {row["entries"]: row for row in run["rows"] if row["dtype"] == dtype}
        cells = [f"{speedup(rows[2**power], 'rtol'):.1f}" for power in POWERS]
        long = [row for entries, row in rows.items() if entries >= 2**17]
        has_cast = "cast" in long[0]["median_s"]
        cells.append(span(speedup(row, "cast") for row in long) if has_cast else "")
        lines.append((run["mpi"], f"{run['gbits']:g}", dtype, *cells))
    sizes = (f"2^{power}" for power in POWERS)
    return table(("library", "Gbit/s", "dtype", *sizes, "cast"), lines)


def ratio(rows: list[Result], key: str) -> float:
    """Return a figure of the rounded runs over that of the exact ones."""
    return sum(row["rounded"][key] for row in rows) / sum(row["exact"][key] for row in rows)


def of_solvers(rows: list[Result]) -> str:
    """Return the table of the calls and the bytes."""
    nodes = sorted({row["nodes"] for row in rows})
    lines = []
    for name in dict.fromkeys(row["solver"] for row in rows):
        groups = [[x for x in rows if (x["solver"], x["nodes"]) == (name, n)] for n in nodes]
        calls = (
            f"{ratio(seeds, 'calls'):.2f} ({max(ratio([row], 'calls') for row in seeds):.2f})"
            for seeds in groups
        )
        lines.append((name, *calls, span((ratio(seeds, "bytes") for seeds in groups), ".2f")))
    return table(("solver", *(f"calls on {count} nodes" for count in nodes), "bytes"), lines)


def texts() -> dict[str, str]:
    """Return the tables and their captions."""
    runs = sorted(stored_runs("tolerance", hosts=2), key=lambda x: (x["mpi"], -x["gbits"]))
    long = [row for run in runs for row in run["rows"] if row["entries"] >= 2**17]
    solvers = read("solvers")["rows"]
    exact, rounded = (
        span(filter(None, (row[run]["residual"] for row in solvers)), ".0e")
        for run in ("exact", "rounded")
    )
    return {
        "tolerance": wrapped(
            "These are the speedups of `allreduce(x, rtol=1e-4)` over the library's `Allreduce` "
            "with its default settings, in place, by the number of random entries. Two hosts "
            f"have one rank each, and share {hardware(*runs)}. From 2^17 entries on, a number took "
            f"{span(row['bits'] for row in long)} bits, and the largest error was "
            f"{max(row['error'] for row in long):.1e} of its block's largest magnitude. For these "
            "sizes, the last column has the speedup of `Allreduce` with a cast to float32 and back."
        ),
        "tolerance table": of_calls(runs),
        "solvers table": of_solvers(solvers),
        "solvers residual": wrapped(
            f"The true relative residual of linear conjugate gradients (CG) stops at {rounded}. "
            f"With exact means, the same number of iterations reaches {exact}."
        ),
    }
