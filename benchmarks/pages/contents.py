"""The README's table: the worst and the best measured case of each component."""

from collections.abc import Iterator
from typing import NamedTuple

from harness.layout import table
from harness.results import Result, read
from pages import (
    averager,
    collectives,
    gossip,
    microbenchmarks,
    performance,
    server,
    sparse_allreduce,
)


class Row(NamedTuple):
    """All cases of a comparison, and the results or runs that have timed them."""

    name: str
    baseline: str
    cases: list[float]
    timings: list[Result]
    form: str = "{:.2f}\N{MULTIPLICATION SIGN}"


def of_collectives() -> Iterator[Row]:
    """Yield the rows of collectives, over all MPI libraries, places and sizes."""
    shares = performance.utilizations("ring")
    yield Row("Ring all-reduce", "link bandwidth, up to 1 Gbit/s", shares, [read("ring")], "{:.0%}")
    dense, sparse, sweep = map(read, ("collectives", "sparse_allreduce", "message_sizes"))
    calls = [*collectives.speedups(dense["rows"]), *microbenchmarks.by_size("auto").values()]
    yield Row("Blocking array collectives", "mpi4py, 2 ranks", calls, [dense, sweep])
    sums = sparse_allreduce.speedups("sum by hand", "sum")
    sums += microbenchmarks.by_size("sparse_allreduce").values()
    yield Row("Sparse all-reduce, 1%", "`Allgather` and NumPy", sums, [sparse, sweep])
    steps = sparse_allreduce.speedups("dense", "step")
    yield Row("Whole Top-k step", "dense `Allreduce`", steps, [sparse])
    mixed = averager.speedups(case="gossip")
    yield Row("`Averager`'s gossip step", "`Sendrecv` and NumPy", mixed, [read("averager")])


def of_kernels() -> Iterator[Row]:
    """Yield the rows of kernels and searches, against the fastest library in each case."""
    measured = performance.measured()
    for name, baseline, result in (
        ("Top-k selection", "NumPy", "topk"),
        ("Index codecs `rice`, `packed`", "pyfastpfor", "index_codec"),
        ("Metaheuristics", "pygmo, time per evaluation", "metaheuristics"),
    ):
        cases = [one for work, each in measured.items() if work.result == result for one in each]
        yield Row(name, baseline, cases, [read(result)])


def of_training() -> Iterator[Row]:
    """Yield the rows of speedups in time to loss."""
    methods = (one for ranks in gossip.PLAIN for one in gossip.measured(ranks).items())
    cases = [speedup for name, (*_, speedup) in methods if gossip.OVERLAPPED in name]
    timed = gossip.runs_of("gossip", part="times")
    yield Row("4-bit gossip with overlap", "4-bit all-reduce, 100 Mbit/s, 50 ms", cases, timed)
    timed = gossip.runs_of("uneven", part="speculation")
    groups = server.grouped([run for run in timed if "allreduce_s" in run], "case")
    by_case = {case: server.speedup(own) for (case,), own in groups}
    equal = [by_case.pop("equal")]
    yield Row("Parameter server, stragglers", "all-reduce, 10 Gbit/s", [*by_case.values()], timed)
    yield Row("Parameter server, equal ranks", "the same", equal, timed)


def rows() -> list[Row]:
    """Return all rows."""
    return [*of_collectives(), *of_kernels(), *of_training()]


def texts() -> dict[str, str]:
    """Return the table."""
    lines = [
        (row.name, row.baseline, *(row.form.format(end(row.cases)) for end in (min, max)))
        for row in rows()
    ]
    return {"contents": table(("component", "baseline", "worst", "best"), lines)}
