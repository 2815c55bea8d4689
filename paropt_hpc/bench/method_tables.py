"""What ``paropt bench`` says about the methods of `Averager`: does compression pay? Pure."""

from collections.abc import Iterable
from itertools import takewhile
from typing import NamedTuple

from paropt_hpc.bench import methods_on_gpu
from paropt_hpc.bench.collective_selection import size_text
from paropt_hpc.bench.methods import EXACT, LIBRARY, OURS, PREFIX
from paropt_hpc.bench.mpi_advice import MARGIN
from paropt_hpc.bench.run import Measured
from paropt_hpc.bench.tables import rate, table
from paropt_hpc.bench.timing import Row, compared, grouped

ONE_NODE = (
    "On one node nothing is compressed: each method takes the exact mean. "
    "To see whether compression pays, run this on several nodes."
)
_STEPS = "That is the exchange alone. A method may need more steps to the same loss."
_FORMS = {"dense": "uncompressed", "changes": "delta-encoded", "topk": "Top-k"}
_HEADS = "method", "sent", "threads", "size", "ms", "Allreduce, ms", "speedup", "exact, ms"
_LEFT = "method", "sent"


class Case(NamedTuple):
    """The rows of one method at one size."""

    own: Row
    exact: Row
    library: Row

    @property
    def speedup(self) -> float:
        """Over Allreduce."""
        return self.library.median_s / self.own.median_s

    @property
    def gain(self) -> float:
        """The speedup over the faster of the two exact ways."""
        return min(self.library.median_s, self.exact.median_s) / self.own.median_s

    @property
    def pays(self) -> bool:
        """Whether it compresses, and is clearly faster for that."""
        return self.own.form != "dense" and self.gain > MARGIN


def sweeps_of(rows: Iterable[Row]) -> dict[str, list[Case]]:
    """Return the cases of each method among the rows, in ascending sizes."""
    sweeps: dict[str, list[Case]] = {}
    for own in grouped((row for row in rows if row.is_method), lambda row: row.case).values():
        sides = {row.candidate: row for row in own}
        case = Case(sides[OURS], sides[EXACT], sides[LIBRARY])
        sweeps.setdefault(case.own.work.removeprefix(PREFIX), []).append(case)
    return sweeps


def form_of(rows: Iterable[Row]) -> str:
    """Return in words what these rows have sent."""
    forms = dict.fromkeys(form for row in rows for form in str(row.form).split(", "))
    return ", ".join(_FORMS.get(form, form) for form in forms)


def summary(measured: Measured) -> str:
    """Return a line for each method at its largest size, and the conclusion."""
    lines = [_line(title, cases[-1]) for title, cases in sweeps_of(measured.rows).items()]
    heading = "Methods of Averager at their largest size, beside Allreduce and our exact mean"
    return "\n".join([heading, table([[*_HEADS], *lines], _LEFT), *_conclusion(measured)])


def by_size(measured: Measured) -> str:
    """Return a line for each method and size, and the conclusion."""
    lines = [[*_HEADS, "bytes, over exact"]]
    for title, cases in sweeps_of(measured.rows).items():
        lines += [[*_line(title, case), _share_of_bytes(case)] for case in cases]
    heading = (
        "Methods of Averager, once they have settled on fresh noise, beside Allreduce and our "
        "exact mean"
    )
    return "\n\n".join([heading, table(lines, _LEFT), "\n".join(_conclusion(measured))]).rstrip()


def on_gpus(measured: Measured, *, all_sizes: bool) -> str:
    """Return a line for each method on GPUs and each route, by default at the largest size."""
    rows = [row for row in measured.rows if row.is_gpu_method]
    library = next(row.candidate for row in rows if row.baseline)
    lines = [["method", "sent", "route", "size", "ms", f"{library}, ms", "speedup"]]
    for work, own in grouped(rows, lambda row: row.work).items():
        title = work.removeprefix(methods_on_gpu.PREFIX)
        for row, baseline, speedup in compared(own):
            if all_sizes or row.case == own[-1].case:
                times = (rate(1e3 * one.median_s) for one in (row, baseline))
                case = title, form_of([row]), row.candidate, size_text(row.bytes)
                lines.append([*case, *times, f"{speedup:.2f}"])
    heading = f"Methods of Averager on GPUs, settled on a list of arrays, beside {library}"
    return ("\n\n" if all_sizes else "\n").join([heading, table(lines, (*_LEFT, "route"))])


def _line(title: str, case: Case) -> list[str]:
    own, exact, library = (rate(1e3 * row.median_s) for row in case)
    sent = form_of([case.own]), str(case.own.threads), size_text(case.own.bytes)
    return [title, *sent, own, library, f"{case.speedup:.2f}", exact]


def _share_of_bytes(case: Case) -> str:
    own, exact = case.own.sent_bytes, case.exact.sent_bytes
    return f"{own / exact:.1%}" if own and exact and case.own.form != "dense" else ""


def _conclusion(measured: Measured) -> list[str]:
    """Return from which size on each method pays; nothing if the timings were disturbed."""
    if measured.provenance["nodes"] == 1:
        return [ONE_NODE]
    if measured.warning:
        return []
    sweeps = sweeps_of(measured.rows)
    if not any(case.pays for cases in sweeps.values() for case in cases):
        return ["Compression does not pay here: no method is clearly faster than both exact ways."]
    lines = [f"- {title}: {_verdict(cases)}" for title, cases in sweeps.items()]
    return ["Against the faster of the two exact ways:", *lines, _STEPS]


def _verdict(cases: list[Case]) -> str:
    largest = cases[-1]
    if paying := [*takewhile(lambda case: case.pays, reversed(cases))]:
        since = f"from {size_text(paying[-1].own.bytes)} on, " * (len(paying) > 1)
        size = size_text(largest.own.bytes)
        return f"pays {since}with a speedup of {largest.gain:.1f} at {size}"
    if sizes := [size_text(case.own.bytes) for case in cases if case.pays]:
        return f"pays only at {', '.join(sizes)}"
    return "does not pay"
