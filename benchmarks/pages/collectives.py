"""The speedups of all collectives over mpi4py."""

from collections.abc import Iterable

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

PLACES = {
    "node": "one node",
    "no-single-copy": "one node, no single-copy transfers",
    "hosts": "two hosts, 10 Gbit/s",
}
COLUMNS = {
    "all-reduce": lambda row: row["call"] == "allreduce",
    "others": lambda row: row["call"] != "allreduce",
}


def texts() -> dict[str, str]:
    """Return a row for each library and place, and the versions."""
    result, jobs = read("collectives"), dict[tuple[str, str], list[Result]]()
    for row in result["rows"]:
        library = row["mpi"].replace("(R) MPI Library", " MPI").partition(" for ")[0]
        jobs.setdefault((library, PLACES[row["place"]]), []).append(row)
    rows = [
        (*job, *(span(speedups(filter(wanted, own)), ".2f") for wanted in COLUMNS.values()))
        for job, own in jobs.items()
    ]
    return {
        "collectives": wrapped(
            "These are speedups over mpi4py's blocking calls, from 16 bytes to 32 MB. Two ranks "
            f"run on {hardware(result)}, with each library at its defaults."
        ),
        "collectives table": table(("library", "ranks on", *COLUMNS), rows),
    }


def speedups(rows: Iterable[Result]) -> list[float]:
    """Return that of each row."""
    return [row["mpi4py_s"] / row["ours_s"] for row in rows]
