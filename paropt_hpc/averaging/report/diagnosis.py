"""Where the time of a step goes, from the durations that each rank has measured; pure.

The clocks need not agree. The ranks' own work is replayed as if messages took no time, which gives
the waiting that unequal work causes. What remains of the calls is the transfer.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.averaging.report.advisor import HIGH

MATTERS = 0.1  # share of a step, below which waiting or an unsteady transfer is not worth a word
UNSTEADY = 0.3  # coefficient of variation
_SHARES = 21  # of the transfer, which are tried as the part that depends on the bytes
Times = NDArray[np.float64]  # a row for each step, and a column for each rank


class Straggler(NamedTuple):
    """The rank that the others wait for."""

    rank: int
    factor: float  # its time to compute a step over the median of the others


def find_straggler(seconds: list[float], steps: list[int], limit: float = 1.3) -> Straggler | None:
    """Return the rank that computes a step most slowly, if it is much slower than the others.

    Each rank has computed so many `steps` in its `seconds`; those without any, such as servers, are
    ignored. `limit` is the lowest ratio of a time per step to the median of the others.
    """
    times = {r: s / n for r, (s, n) in enumerate(zip(seconds, steps, strict=True)) if n}
    if len(times) < 2:
        return None
    rank = max(times, key=lambda r: times[r])
    usual = float(np.median([seconds for r, seconds in times.items() if r != rank]))
    if usual <= 0 or times[rank] < limit * usual:
        return None
    return Straggler(rank, times[rank] / usual)


class Graph(NamedTuple):
    """Who waits for whom.

    Attributes
    ----------
    sources : sequence of list of list of int
        For each step of a period and each node, the nodes whose messages it needs.
    nodes : sequence of sequence of int
        The ranks that wait for each other in every step.
    overlap : bool
        Whether a step needs only the messages of the previous one.
    """

    sources: Sequence[list[list[int]]]
    nodes: Sequence[Sequence[int]]
    overlap: bool = False


class Load(NamedTuple):
    """What each step has given the busiest link to do."""

    bytes: NDArray[np.float64]
    collectives: NDArray[np.float64]


class Split(NamedTuple):
    """The seconds of a step, as means over ranks and steps, and what limits it; see `Report`."""

    computation: float
    waiting: float
    encoding: float
    transfer: float
    variation: float | None
    slow_rank: int | None
    diagnosis: str


def replayed_waiting(work: Times, graph: Graph | None) -> Times:
    """Return the mean waiting in each step if messages took no time; None joins all ranks."""
    if graph is None:
        return np.asarray(work.max(axis=1) - work.mean(axis=1))
    node_of = np.empty(work.shape[1], int)
    for node, ranks in enumerate(graph.nodes):
        node_of[list(ranks)] = node
    edges: list[Any] = [
        np.array([(to, one) for to, row in enumerate(rows) for one in row], int).reshape(-1, 2).T
        for rows in graph.sources
    ]
    clocks, before, waiting = np.zeros(len(node_of)), np.zeros(len(graph.nodes)), []
    for step, own in enumerate(work):
        arrived, sent = clocks + own, np.zeros(len(graph.nodes))
        np.maximum.at(sent, node_of, arrived)
        (targets, sources), ready = edges[step % len(edges)], sent.copy()
        np.maximum.at(ready, targets, (before if graph.overlap else sent)[sources])
        clocks, before = ready[node_of], ready if graph.overlap else sent
        waiting.append((clocks - arrived).mean())
    return np.array(waiting)


def amortized(seconds: Times, calls: NDArray[np.int_]) -> Times:
    """Spread the transfer of calls that only some steps make, so that the link looks steady."""
    least = seconds.min(axis=1)
    usual = np.bincount(calls, least)[calls] / np.bincount(calls)[calls]
    return np.asarray(seconds + (least.mean() - usual)[:, None])


def split(
    computing: Times,
    inside: Times,
    encoding: Times,
    graph: Graph | None,
    aside: Any = 0.0,
    seen: Any = 0.0,
    load: Load | None = None,
) -> Split:
    """Split a step, given the seconds before and in each call, and each rank's encoding.

    The encoding is that of each step, or the usual one. Without a `load`, all steps send alike.
    `aside` is the part of `computing` in other collectives. A rank may have waited there instead,
    or in a report, whose time is not given. `seen` is a lower bound of the waiting in each step:
    between several calls, ranks may take turns at being late, which their summed work hides.
    """
    encoding = np.broadcast_to(encoding, inside.shape)
    usual = encoding.mean(axis=0)
    encoding = encoding * np.minimum(usual, inside.mean(axis=0)) / np.where(usual > 0, usual, 1)
    work, blocked = computing - aside + encoding, (inside - encoding).mean(axis=1)
    waits = np.maximum(replayed_waiting(work, graph), seen)
    waiting = waits.mean()
    moved = np.minimum(waits - seen, np.broadcast_to(aside, work.shape).mean(axis=1))
    computation, blocked = computing.mean() - moved.mean(), blocked + moved
    transfer = max(0.0, blocked.mean() - waiting)
    step = computation + waiting + encoding.mean() + transfer
    variation, slow_rank, diagnosis = None, None, "computation"
    if transfer >= MATTERS * step and len(work) >= 5:
        variation = _unexplained(blocked - waits, load) / float(transfer)
    if variation is not None and variation > UNSTEADY:
        diagnosis = "unsteady link"
    elif transfer + encoding.mean() > HIGH * step:
        diagnosis = "slow link" if transfer > encoding.mean() else "encoding"
    if waiting >= MATTERS * step:
        slow_rank, is_steady = _slow_rank(work, waiting)
        if diagnosis == "computation" or waiting > max(transfer, encoding.mean()):
            diagnosis = "slow rank" if is_steady else "stalls"
    seconds = computation, waiting, encoding.mean(), transfer
    return Split._make([*map(float, seconds), variation, slow_rank, diagnosis])


def _unexplained(transfers: NDArray[np.float64], load: Load | None) -> float:
    """Return the standard deviation of the steps' transfers that their load does not explain."""
    rests = [transfers]
    if load is not None and load.bytes.any():
        # Some share of the time, from none to all, is in proportion to the bytes.
        by_bytes = transfers.mean() * (load.bytes / load.bytes.mean() - 1)
        rests = [transfers - share * by_bytes for share in np.linspace(0, 1, _SHARES)]
        # A further collective, as in every eighth step, adds its latency.
        rests += [amortized(rest[:, None], load.collectives.astype(int))[:, 0] for rest in rests]
    # One hiccup does not make a link unsteady.
    limits = np.quantile(rests, 0.95, axis=1, method="lower", keepdims=True)
    return float(np.clip(rests, 0, limits).std(axis=1).min())


def _slow_rank(work: Times, waiting: float) -> tuple[int | None, bool]:
    """Return the rank that causes the waiting, if one does, and whether it is usually slow."""
    usual = np.median(work, axis=0)
    found = find_straggler(usual.tolist(), [1] * len(usual), limit=1.1)
    if usual.max() - usual.mean() >= waiting / 2:
        return found.rank if found else int(usual.argmax()), True
    stalls = np.maximum(work - usual, 0).sum(axis=0)
    return int(stalls.argmax()) if stalls.max() > 0.8 * stalls.sum() else None, False
