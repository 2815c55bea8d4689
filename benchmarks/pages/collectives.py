"""The speedups of all collectives over mpi4py."""

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

PLACES = {
    "node": "one node",
    "no-single-copy": "one node, no single-copy transfers",
    "hosts": "two hosts, 10 Gbit/s",
}
COLUMNS = {
    "all-reduce": lambda row: row["call"] == "allreduce",
    "all-reduce of 32 MB": lambda row: row["call"] == "allreduce" and row["bytes"] == 32 << 20,
    "others, below 256 KB": lambda row: row["call"] != "allreduce" and row["bytes"] < 256 << 10,
    "others, from 256 KB": lambda row: row["call"] != "allreduce" and row["bytes"] >= 256 << 10,
}


def texts() -> dict[str, str]:
    """Return a row for each library and place, and the versions."""
    result, jobs = read("collectives"), dict[tuple[str, str], list[Result]]()
    for row in result["rows"]:
        library = row["mpi"].replace("(R) MPI Library", " MPI").partition(" for ")[0]
        jobs.setdefault((library, PLACES[row["place"]]), []).append(row)
    rows = [
        (*job, *(speedups(list(filter(wanted, own))) for wanted in COLUMNS.values()))
        for job, own in jobs.items()
    ]
    return {
        "collectives": wrapped(
            "The table gives the range of speedups over mpi4py's blocking calls, from 16 bytes to "
            f"32 MB. Two ranks run on {hardware(result)}, with each library at its defaults. Both "
            "sides are called from Python in turns, and their medians are compared."
        ),
        "collectives table": table(("library", "ranks on", *COLUMNS), rows),
    }


def speedups(rows: list[Result]) -> str:
    """Return their range."""
    return span([row["mpi4py_s"] / row["ours_s"] for row in rows], ".2f")
