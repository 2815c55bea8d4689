"""The speed of `Averager`'s gossip, and of its steps on lists of arrays."""

from collections import defaultdict

from harness.layout import hardware, table, wrapped
from harness.results import read


def speedups(**case: object) -> list[float]:
    """Return those of the rows with these values."""
    rows = (row for row in read("averager")["rows"] if case.items() <= row.items())
    return [row["baseline_s"] / row["own_s"] for row in rows]


def small_tensors() -> str:
    """Return the speedups over flattening PyTorch's tensors by hand."""
    result, cases = read("small_tensors"), defaultdict(list)
    for row in result["rows"]:
        cases[row["case"]].append(f"{row['baseline_s'] / row['own_s']:.1f} in {row['dtype']}")
    found = "; ".join(f"`{case}`, {' and '.join(each)}" for case, each in cases.items())
    return wrapped(
        f"On {result['tensors']} PyTorch tensors of {result['side'] ** 2} entries and one node, "
        f"these are the speedups over flattening them by hand around one `Allreduce`: {found}."
    )


def texts() -> dict[str, str]:
    """Return the table, and what it was measured on."""

    def cell(case: str, n: int) -> str:
        return "; ".join(f"{one:.2f}" for one in speedups(case=case, entries=n))

    result = read("averager")
    lengths = sorted({row["entries"] for row in result["rows"]})
    cases = {row["case"]: row["baseline"] for row in result["rows"]}
    places = " and on ".join(dict.fromkeys(row["place"] for row in result["rows"]))
    rows = [(case, other, *(cell(case, n) for n in lengths)) for case, other in cases.items()]
    return {
        "averager": wrapped(
            f"Each cell gives speedups on {places}, by the number of entries. The ranks run "
            f"on {hardware(result)}; the hosts have 10 Gbit/s. The README's calls return new "
            "arrays, and are timed without `hierarchical` on one node. The others work in place. "
            "Our gossip has its default `mixing_momentum`, which the first baseline lacks."
        ),
        "averager table": table(("step", "baseline", *(f"{n:,}" for n in lengths)), rows),
        "small tensors": small_tensors(),
    }
