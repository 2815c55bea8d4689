"""Speed: each row is one kind of work against one outside baseline."""

import re
from typing import NamedTuple

from harness.layout import hardware, span, table
from harness.results import Result, read


class Work(NamedTuple):
    """A row of the table; the last three fields are patterns for the start of names in a result."""

    name: str
    baseline: str
    result: str
    cases: str = ""
    theirs: str = ""
    ours: str = ""


WORKS = [
    Work("Top-k, 10 million entries", "NumPy, PyTorch", "topk", "n=1e7"),
    Work("Top-k, 1,000 to 100,000 entries", "NumPy", "topk", ".*100 calls"),
    Work("`packed` encoding", "pyfastpfor", "index_codec", "encode,", ours="packed$"),
    Work("`packed` decoding", "pyfastpfor", "index_codec", "decode,", ours="packed$"),
    Work("`rice` encoding", "pyfastpfor", "index_codec", "encode,", ours="rice$"),
    Work("`rice` decoding", "pyfastpfor", "index_codec", "decode,", ours="rice$"),
    Work("to float16, bfloat16", "PyTorch", "quantize", "b?float16", "torch", "encode$"),
    Work("to int8", "NumPy", "quantize", "int8", "numpy", "encode$"),
    Work("to signs", "NumPy", "quantize", "sign", "numpy", "encode$"),
    Work("PyTorch all-reduce", "gloo", "torch", "all_reduce"),
    Work("DDP or FSDP2 step", "gloo", "torch", "DDP|FSDP2", "gloo"),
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
        ours = [r for r in case if not r["baseline"] and re.match(work.ours, r["candidate"])]
        for limit in (r["bits_per_index"] for r in theirs if r["candidate"] == "simdbinarypacking"):
            ours = [r for r in ours if r["bits_per_index"] <= limit]
        found.append(theirs[0]["median_s"] / ours[0]["median_s"])
    return found


def measured() -> dict[Work, list[float]]:
    """Return the ratios of every kind of work."""
    return {work: ratios(work, read(work.result)["rows"]) for work in WORKS}


def utilizations(candidate: str, case: str = "") -> list[float]:
    """Return the shares of the link that all-reduces reach, by the start of their names."""
    rows = (row for row in read("ring")["rows"] if row["case"].startswith(case))
    return [row["share_of_bandwidth"] for row in rows if row["candidate"].startswith(candidate)]


def ring_table() -> str:
    """Return the utilization of our ring at its worst, and of each library at its best."""
    rows = []
    for case in dict.fromkeys(row["case"] for row in read("ring")["rows"]):
        theirs = (max(utilizations(name, case)) for name in ("mpich", "openmpi", "gloo"))
        rows.append((case, *(f"{one:.0%}" for one in (min(utilizations("ring", case)), *theirs))))
    return table((f"on {hardware(read('ring'))}", "our ring", "MPICH", "Open MPI", "gloo"), rows)


def texts() -> dict[str, str]:
    """Return the tables."""
    rows = [(work.name, work.baseline, span(each, ".2f")) for work, each in measured().items()]
    machines = hardware(*(read(work.result) for work in WORKS))
    return {
        "performance table": table((f"on {machines}", "baseline", "speedup"), rows),
        "ring table": ring_table(),
    }
