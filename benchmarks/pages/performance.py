"""Speed: each row is one kind of work against one outside baseline."""

import re
from typing import NamedTuple

from harness.layout import hardware, span, table
from harness.results import Result, read
from pages import kernels


class Work(NamedTuple):
    """A row of the table; the last two fields are patterns for the start of names in a result."""

    name: str
    baseline: str
    result: str
    cases: str = ""
    theirs: str = ""


BACKEND = [
    Work("all-reduce", "gloo", "torch", "all_reduce"),
    Work("DDP or FSDP2 step", "gloo", "torch", "DDP|FSDP2", "gloo"),
]
SEARCHES = [
    Work("particle swarm", "pygmo", "metaheuristics", "pso,"),
    Work("differential evolution", "pygmo", "metaheuristics", "de,"),
    Work("genetic algorithm", "pygmo", "metaheuristics", "ga,"),
    Work("CMA-ES", "pygmo", "metaheuristics", "cma-es,"),
]


def ratios(work: Work, rows: list[Result]) -> list[float]:
    """Return how many times as fast we are in each case, with both sides at their best."""
    cases: dict[str, list[Result]] = {}
    for row in sorted(rows, key=lambda row: row["median_s"]):
        if re.match(work.cases, row["case"]):
            cases.setdefault(row["case"], []).append(row)
    found = []
    for case in cases.values():
        theirs = [r for r in case if r["baseline"] and re.match(work.theirs, r["candidate"])]
        if not theirs:
            continue
        ours = [r for r in case if not r["baseline"]]
        found.append(theirs[0]["median_s"] / ours[0]["median_s"])
    return found


def speedups_table(works: list[Work]) -> str:
    """Return the range of the speedups in each kind of work."""
    rows = [
        (work.name, work.baseline, span(ratios(work, read(work.result)["rows"]), ".2f"))
        for work in works
    ]
    machines = hardware(*(read(work.result) for work in works))
    return table((f"on {machines}", "baseline", "speedup"), rows)


def utilizations(candidate: str, case: str = "") -> list[float]:
    """Return the shares of the link that all-reduces reach, by the start of their names."""
    rows = (row for row in read("ring")["rows"] if row["case"].startswith(case))
    return [row["share_of_bandwidth"] for row in rows if row["candidate"].startswith(candidate)]


def ring_table() -> str:
    """Return the utilization of our ring at its worst, and of each library at its best."""
    rows = []
    for case in dict.fromkeys(row["case"] for row in read("ring")["rows"]):
        theirs = (max(utilizations(name, case)) for name in ("mpich", "openmpi", "gloo"))
        shares = (f"{one:.0%}" for one in (min(utilizations("ring", case)), *theirs))
        timed = kernels.rows_of("ring", case).values()
        rows.append((case, f"{min(row.rate for row in timed if not row.baseline):#.3g}", *shares))
    heads = "our bus bandwidth, GB/s", "our ring", "MPICH", "Open MPI", "gloo"
    return table((f"on {hardware(read('ring'))}", *heads), rows)


def texts() -> dict[str, str]:
    """Return the tables."""
    return {
        "backend table": speedups_table(BACKEND),
        "search speed table": speedups_table(SEARCHES),
        "ring table": ring_table(),
    }
