"""The speed of `Averager`'s gossip, and of its steps on lists of arrays."""

from collections import defaultdict

from harness.layout import hardware, span, table, wrapped
from harness.results import Result, read

SIZES = "10⁴ to 10⁷"
CALLS = {"README's Top-k": '`method="topk"`', "README's gossip": '`method="gossip"`'}


def speedups(**case: object) -> list[float]:
    """Return those of the rows with these values."""
    rows = (row for row in read("averager")["rows"] if case.items() <= row.items())
    return [row["baseline_s"] / row["own_s"] for row in rows]


def cases_of(result: Result) -> dict[tuple[str, str], list[str]]:
    """Return the cases of each line, by its name and baseline; those on many arrays share one."""
    lines = defaultdict(list)
    for case, baseline in dict.fromkeys((row["case"], row["baseline"]) for row in result["rows"]):
        name = "any method on 16 arrays" if case.endswith("16 arrays") else CALLS.get(case, case)
        lines[name, baseline].append(case)
    return lines


def places() -> list[str]:
    """Return where the steps were timed, from the fewest ranks and hosts to the most."""
    return [*dict.fromkeys(row["place"] for row in read("averager")["rows"])]


def texts() -> dict[str, str]:
    """Return the table, and what it was measured on."""

    def cell(cases: list[str], place: str) -> str:
        if place == "two hosts" and cases[0] in CALLS:
            return "[in the manual](../../docs/benchmarks/training.md#a-step-of-averager)"
        found = [one for case in cases for one in speedups(case=case, place=place)]
        return span(found, ".2f") if found else ""

    result = read("averager")
    rows = [
        (*line, *(cell(cases, place) for place in places()))
        for line, cases in cases_of(result).items()
    ]
    return {
        "averager": wrapped(
            f"These are the speedups of a step of `Averager`, for {SIZES} entries, on "
            f"{hardware(result)}. The hosts have 10 Gbit/s. The two `method=` rows include "
            "allocating the result; the others use `out=`. On one node, these two pass "
            "`hierarchical=False` to force compression. Top-k has its lowest density. Our gossip "
            "has its default `mixing_momentum`, which the first baseline lacks. The first "
            "`report()` takes "
            f"{1e3 * result['report']['first_s']:.0f} ms, and later ones "
            f"{1e3 * result['report']['later_s']:.0f} ms."
        ),
        "averager table": table(("step", "baseline", *places()), rows),
    }
