"""The README's second table: the median and the worst measured case of each situation."""

from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from harness.layout import table
from harness.results import Result, read
from pages import collectives, gossip, performance, search_clock, server

UNEVEN = ["log-normal", "slow optimum", "quick failures"]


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
    yield Row("Ring all-reduce, up to 1 Gbit/s", "link bandwidth", shares, [read("ring")], "{:.0%}")
    dense, places = read("collectives"), ("one node", "two hosts")
    for place in places:
        own = (row for row in dense["rows"] if collectives.PLACES[row["place"]].startswith(place))
        yield Row(f"Blocking collectives, {place}", "mpi4py", collectives.speedups(own), [dense])


def of_searches() -> Iterator[Row]:
    """Yield the speedups of a search in time to its targets."""
    cases = search_clock.speedups("example parallel", "example default")
    yield Row("The search above, 16 simulated ranks", "no `parallel`", cases, [])
    for name, solver, durations in (
        ("`parallel`, equal durations", "parallel", ["constant"]),
        ("`asynchronous=True`, uneven durations", "asynchronous", UNEVEN),
    ):
        each = (search_clock.speedups(solver, durations=one, ranks=128) for one in durations)
        cases = [speedup for own in each for speedup in own]
        yield Row(f"Search, {name}, 128 simulated ranks", "the default", cases, [])


def of_training() -> Iterator[Row]:
    """Yield the rows of speedups in time to loss."""
    methods = (one for ranks in gossip.PLAIN for one in gossip.measured(ranks).items())
    cases = [speedup for name, (*_, speedup) in methods if gossip.OVERLAPPED in name]
    timed = gossip.runs_of("gossip", part="times")
    name = "GPT, overlapped gossip, 100 Mbit/s, 50 ms latency"
    yield Row(name, "4-bit all-reduce", cases, timed)
    timed = gossip.runs_of("uneven", part="speculation")
    groups = server.grouped([run for run in timed if "allreduce_s" in run], "case")
    by_case = {case: server.speedup(own) for (case,), own in groups}
    equal = [by_case.pop("equal")]
    yield Row("GPT, parameter server, stragglers", "all-reduce", [*by_case.values()], timed)
    yield Row("The same, equal ranks", "all-reduce", equal, timed)


def rows() -> list[Row]:
    """Return all rows."""
    return [*of_collectives(), *of_training(), *of_searches()]


def texts() -> dict[str, str]:
    """Return the table."""
    lines = [
        (row.name, row.baseline, *(row.form.format(end(row.cases)) for end in (median, min)))
        for row in rows()
    ]
    return {"contents": table(("situation", "compared with", "median", "worst"), lines)}
