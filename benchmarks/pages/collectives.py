"""The speedups of all collectives over mpi4py, and their rates."""

from collections.abc import Iterable

from harness.layout import hardware, rate, span, table, wrapped
from harness.results import Result, read

PLACES = {
    "node": "one node",
    "no-single-copy": "one node, no single-copy transfers",
    "hosts": "two hosts, 10 Gbit/s",
}
COLUMNS = {
    "all-reduce": lambda row: row["call"] == "allreduce" and not is_long_between_hosts(row),
    "others": lambda row: row["call"] not in ("allreduce", "ring"),
}
RATED = {
    "allreduce": "`allreduce`",
    "ring": '`allreduce`, `algorithm="ring"`',
    "reduce_scatter": "`reduce_scatter`",
    "allgather": "`allgather`",
    "alltoall": "`alltoall`",
}
SIZES = {8 << 10: "8 KB", 256 << 10: "256 KB", 4 << 20: "4 MB", 32 << 20: "32 MB"}


def is_long_between_hosts(row: Result) -> bool:
    """Return whether a sum is of the kind that dense_sums.py shows."""
    return row["place"] == "hosts" and row["bytes"] >= 1 << 20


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
            f"run on {hardware(result)}, with each library at its defaults. Between hosts, the "
            "all-reduce covers only arrays below 1 MB; longer ones are "
            "[above](#dense-exact-sums)."
        ),
        "collectives table": table(("library", "ranks on", *COLUMNS), rows),
        "collective rates table": rates_table(result["rows"]),
    }


def rates_table(rows: list[Result]) -> str:
    """Return the rates on one node, ours and MPICH's, and those of a copy."""
    on_node = (row for row in rows if row["place"] == "node" and row["mpi"].startswith("MPICH"))
    timed = {(row["call"], row["bytes"]): row for row in on_node}

    def rates(call: str, side: str) -> list[str]:
        return [rate(size / timed[call, size][side] / 1e9) for size in SIZES]

    lines = [
        [label, *map("{} ({})".format, rates(call, "ours_s"), rates(call, "mpi4py_s"))]
        for call, label in RATED.items()
    ]
    return table(["GB/s", *SIZES.values()], [*lines, ["copy", *rates("allreduce", "copy_s")]])


def speedups(rows: Iterable[Result]) -> list[float]:
    """Return that of each row."""
    return [row["mpi4py_s"] / row["ours_s"] for row in rows]
