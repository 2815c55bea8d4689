"""The speedups of the sparse all-reduce and of `Averager`."""

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

PLACES = {"node": "one node", "hosts": "two hosts"}
COLUMNS = {
    "sum vs. NumPy": ("sum by hand", "sum"),
    "sum vs. gloo": ("sum by gloo", "sum"),
    "step vs. NumPy": ("step by hand", "step"),
    "step vs. dense": ("dense", "step"),
}


def speedups(rows: list[Result], theirs: str, ours: str) -> str:
    """Return their range over the libraries."""
    times = [row["seconds"] for row in rows if theirs in row["seconds"]]
    return span([one[theirs] / one[ours] for one in times], ".1f")


def texts() -> dict[str, str]:
    """Return a row for each place and size, and the figures for many small arrays."""
    result, cases = read("sparse_allreduce"), dict[tuple[str, str], list[Result]]()
    many = {place: list[Result]() for place in PLACES}
    for row in result["rows"]:
        if "arrays" in row:
            many[row["place"]].append(row)
        else:
            size = f"{row['n']:,}" + ("" if row["compressed"] else " (step uncompressed)")
            cases.setdefault((PLACES[row["place"]], size), []).append(row)
    rows = [(*key, *(speedups(own, *c) for c in COLUMNS.values())) for key, own in cases.items()]
    libraries = " and ".join(dict.fromkeys(row["mpi"] for row in result["rows"]))
    with_out, new = (
        " and ".join(f"{speedups(many[key], 'by hand', way)} on {PLACES[key]}" for key in PLACES)
        for way in ("with out", "new arrays")
    )
    first = many["node"][0]
    return {
        "sparse": wrapped(
            f"The table gives our speedups at a density of 1%, as a range over {libraries}. Two "
            f"ranks run on {hardware(result)}, and the hosts are joined at 10 Gbit/s. The "
            "candidates take turns, and their medians are compared."
        ),
        "sparse table": table(("ranks on", "entries", *COLUMNS), rows),
        "many arrays": wrapped(
            f"Without compression, `Averager` reduces {first['arrays']} arrays of {first['n']:,} "
            f"entries in one collective. With `out=`, its speedup over one `Allreduce` per array "
            f"is {with_out}. When it returns new arrays, it is {new}."
        ),
    }
