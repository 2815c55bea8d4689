"""The time to the same misfit of a tomography on two hosts."""

from statistics import mean

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

RUNS = {"rtol": "`rtol=1e-4`", "quantized": '`"quantized"`'}


def rows_of(optimizer: str, gbits: float) -> list[Result]:
    """Return the runs of an optimizer on a link, one for each seed."""
    rows = read("inversion")["rows"]
    return [row for row in rows if (row["optimizer"], row["gbits"]) == (optimizer, gbits)]


def mean_of(rows: list[Result], run: str, key: str) -> float:
    """Return a figure of one kind of runs, over the seeds."""
    return mean(row[run][key] for row in rows)


def speedup(rows: list[Result], run: str) -> float:
    """Return the dense seconds of these seeds over those of another kind of runs."""
    return mean_of(rows, "dense", "seconds") / mean_of(rows, run, "seconds")


def line_of(optimizer: str, gbits: float) -> list[str]:
    """Return a line of the table."""
    rows = rows_of(optimizer, gbits)
    seconds = mean_of(rows, "dense", "seconds")
    share = mean_of(rows, "dense", "in_means") / seconds
    line = [optimizer, f"{gbits:g}", f"{seconds:.1f} s", f"{share:.0%}"]
    for run in RUNS:
        by_seed = span((speedup([row], run) for row in rows), ".2f")
        steps = mean_of(rows, run, "calls") / mean_of(rows, "dense", "calls")
        line += [f"{speedup(rows, run):.2f} ({by_seed})", f"{steps:.2f}"]
    return line


def texts() -> dict[str, str]:
    """Return the table and its caption."""
    result = read("inversion")
    cases = list(dict.fromkeys((row["optimizer"], row["gbits"]) for row in result["rows"]))
    heads = ["optimizer", "Gbit/s", "`Allreduce`", "of which communication"]
    heads += [head for name in RUNS.values() for head in (f"speedup of {name}", "steps")]
    return {
        "inversion": wrapped(
            f"A tomography has {result['rows'][0]['unknowns']:,} unknowns of float64, and each of "
            f"two hosts has its own angles. They share {hardware(result)}. "
            "The times are those until the misfit is within 0.1% of "
            "what the dense run has after 30 calls. They are means over "
            f"{len(rows_of(*cases[0]))} seeds, whose speedups are in parentheses."
        ),
        "inversion table": table(heads, (line_of(*case) for case in cases)),
    }
