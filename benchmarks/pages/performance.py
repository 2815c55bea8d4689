"""Speed: each row is one kind of work against one outside baseline."""

import re
from contextlib import suppress
from string import ascii_uppercase
from typing import NamedTuple

from harness.layout import hardware, save, span, table, wrapped
from harness.results import Result, read
from matplotlib.figure import Figure


class Work(NamedTuple):
    """A row of the table; the last three fields are patterns for the start of names in a result."""

    name: str
    baseline: str
    result: str
    cases: str = ""
    theirs: str = ""
    ours: str = ""  # {} is the name of the baseline, where each has a job of its own


WORKS = [
    Work("Top-k of 1e7, 0.1\N{EN DASH}10%", "NumPy", "topk", "n=1e7", "numpy"),
    Work("Top-k, short vectors", "NumPy", "topk", ".*100 calls"),
    Work("index encoding, packed", "pyfastpfor", "index_codec", "encode,", "simd", "packed$"),
    Work("index decoding, packed", "pyfastpfor", "index_codec", "decode,", "simd", "packed$"),
    Work("index encoding, Rice", "pyfastpfor", "index_codec", "encode,", "simd", "rice$"),
    Work("index decoding, Rice", "pyfastpfor", "index_codec", "decode,", "simd", "rice$"),
    Work("to float16, bfloat16", "PyTorch", "quantize", "b?float16", "torch", "encode$"),
    Work("to int8", "NumPy", "quantize", "int8", "numpy", "encode$"),
    Work("to signs", "NumPy", "quantize", "sign", "numpy", "encode$"),
    Work("ring between hosts", "tuned Open MPI", "ring", theirs="openmpi", ours="ring, {}$"),
    Work("all-reduce, 2 ranks", "tuned MPI", "allreduce", ours="paropt, {}$"),
    Work("all-reduce, 4 ranks sharing cores", "tuned MPI", "allreduce_4", ours="paropt, {}$"),
    Work("PyTorch all-reduce", "gloo", "torch", "all_reduce"),
    Work("DDP or FSDP2 step", "gloo", "torch", "DDP|FSDP2", "gloo"),
    Work("DDP step between hosts", "gloo", "ddp_hosts"),
    Work("particle swarm", "pygmo", "metaheuristics", "pso,", "pygmo"),
    Work("differential evolution", "pygmo", "metaheuristics", "de,", "pygmo"),
    Work("genetic algorithm", "pygmo", "metaheuristics", "ga,", "pygmo"),
    Work("CMA-ES", "pygmo", "metaheuristics", "cma-es,", "pygmo"),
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
        name = work.ours.format(theirs[0]["candidate"])
        ours = [r for r in case if not r["baseline"] and re.match(name, r["candidate"])]
        for limit in (r["bits_per_index"] for r in theirs if r["candidate"] == "simdbinarypacking"):
            ours = [r for r in ours if r["bits_per_index"] <= limit]
        found.append(theirs[0]["median_s"] / ours[0]["median_s"])
    return found


def measured() -> dict[Work, list[float]]:
    """Return the ratios of every kind of work that has a result."""
    found = {}
    for work in WORKS:
        with suppress(FileNotFoundError):
            found[work] = ratios(work, read(work.result)["rows"])
    return {work: factors for work, factors in found.items() if factors}


def ring_seconds() -> dict[str, list[float]]:
    """Return by case the floor, and the times of our ring over both libraries and of others."""
    rows, found = read("ring")["rows"], {}
    for case in dict.fromkeys(row["case"] for row in rows):
        own = [row for row in rows if row["case"] == case]
        ring = next(row for row in own if row["candidate"] == "ring, mpich default")
        found[case] = [ring["median_s"] * ring["share_of_bandwidth"], ring["median_s"]] + [
            min(row["median_s"] for row in own if row["candidate"].startswith(name))
            for name in ("ring, openmpi default", "mpich", "openmpi", "gloo")
        ]
    return found


def ring_table() -> str:
    """Return these times in milliseconds."""
    rows = [(case, *(f"{1e3 * s:.0f}" for s in each)) for case, each in ring_seconds().items()]
    return table(
        (
            "link",
            "lower bound",
            "ring over MPICH",
            "ring over Open MPI",
            "MPICH",
            "Open MPI",
            "gloo",
        ),
        rows,
    )


def texts() -> dict[str, str]:
    """Return the tables and their hardware."""
    works = measured()
    machines = {work: hardware(read(work.result)) for work in works}
    letters = dict(zip(dict.fromkeys(machines.values()), ascii_uppercase, strict=False))
    rows = [
        (work.name, work.baseline, span(factors, ".2f"), letters[machines[work]])
        for work, factors in works.items()
    ]
    named = ", and ".join(f"{letter} has {machine}" for machine, letter in letters.items())
    return {
        "performance": wrapped(
            "Kernels run with one thread, and collectives on 2 ranks of one node unless a row "
            f"says otherwise. Machine {named}."
        ),
        "performance table": table(("operation", "baseline", "speedup", "machine"), rows),
        "ring table": ring_table(),
    }


def draw() -> None:
    """Draw a point for each case."""
    works = measured()
    figure = Figure(figsize=(8, 0.25 * len(works) + 0.8), layout="constrained")
    axis = figure.add_subplot(xscale="log", xlabel="speedup over the baseline (one point per case)")
    for line, factors in enumerate(works.values()):
        colors = ["tab:red" if factor < 1 else "tab:blue" for factor in factors]
        axis.scatter(factors, [line] * len(factors), c=colors, s=24, alpha=0.7, linewidths=0)
    axis.axvline(1, color="tab:gray")
    axis.set_xticks(ticks := [0.5, 1, 2, 5, 10, 20, 50], [f"{tick:g}" for tick in ticks])
    axis.minorticks_off()
    axis.set_yticks(range(len(works)), [f"{work.name} / {work.baseline}" for work in works])
    axis.invert_yaxis()
    axis.grid(alpha=0.3)
    save(figure, "performance")
