"""Where the MPI library is faster than our collectives, and what to do about it; pure."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from statistics import median

from paropt_hpc.bench.collective_selection import size_text
from paropt_hpc.bench.timing import Row

MARGIN = 1.1  # a smaller ratio of two times counts as noise


@dataclass
class Slowdown:
    """A size at which the baseline was faster in two measurements; the figures are the second's."""

    collective: str
    candidate: str
    bytes: int
    baseline: str
    median_s: float
    baseline_s: float
    setting: str | None  # an argument of our call with which it kept up


def confirmed(
    row: Row, seconds: Mapping[str, Sequence[float]], baseline: str, settings: Iterable[str]
) -> Slowdown | None:
    """Return the loss of a row if new `seconds` repeat it, with the first setting that ends it."""
    own, theirs = median(seconds[row.candidate]), median(seconds[baseline])
    if own <= MARGIN * theirs:
        return None
    limit = min(MARGIN * theirs, own / MARGIN)
    others = (one for one in settings if one != f'algorithm="{row.candidate}"')
    setting = next((one for one in others if median(seconds[one]) <= limit), None)
    return Slowdown(row.work, row.candidate, row.bytes, baseline, own, theirs, setting)


def advice(losses: list[Slowdown], rows: list[Row]) -> str:
    """Return a line for each range of measured sizes with the same remedy."""
    if not losses:
        return f"Nowhere was the MPI library repeatably faster by more than {MARGIN - 1:.0%}."
    lines = [f"The MPI library is faster here, by more than {MARGIN - 1:.0%} in two measurements:"]
    lost = {(one.collective, one.candidate, one.bytes): one for one in losses}
    for curve in dict.fromkeys((row.work, row.candidate) for row in rows):
        points = (lost.get((*curve, r.bytes)) for r in rows if (r.work, r.candidate) == curve)
        for remedy, same in groupby(points, lambda one: one and _remedy(one)):
            if remedy:
                lines.append(f"- {_finding([*filter(None, same)])}; {remedy}.")
    if any(one.candidate == "auto" and one.setting for one in losses):
        lines.append('\nAfter paropt tune-comm on the same ranks, "auto" chooses by measurement.')
    if not all(one.setting for one in losses):
        lines.append(
            "\nWhere mpi4py is named, no setting closes the gap. Its calls lack a timeout."
        )
    return "\n".join(lines)


def _remedy(loss: Slowdown) -> str:
    if loss.setting and "bits=None" in loss.setting:
        return f"pass {loss.setting} and no method"
    return f"pass {loss.setting}" if loss.setting else f"use mpi4py's {loss.baseline}"


def _finding(losses: list[Slowdown]) -> str:
    first, ratios = losses[0], [one.median_s / one.baseline_s for one in losses]
    name = first.collective + f" ({first.candidate})" * (first.candidate != "paropt")
    sizes = f", {_span(size_text(first.bytes), size_text(losses[-1].bytes))}" * bool(first.bytes)
    times = _span(f"{min(ratios):.1f}", f"{max(ratios):.1f}")
    gap = max(one.median_s - one.baseline_s for one in losses)
    return f"{name}{sizes}: we take {times} times as long, up to {1e6 * gap:,.1f} us more"


def _span(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"
