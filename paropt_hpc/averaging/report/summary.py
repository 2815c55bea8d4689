"""From the records of all ranks to the fields of a report; on rank 0, and local."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from paropt_hpc.averaging.allreduce_step import why_exact
from paropt_hpc.averaging.arrays.specs import real_shapes
from paropt_hpc.averaging.engine import Engine
from paropt_hpc.averaging.options import with_settings
from paropt_hpc.averaging.report import advisor, diagnosis, recommendation
from paropt_hpc.averaging.report.codec_speed import CodecSpeed, may_compress
from paropt_hpc.averaging.report.encodings import sending_of, share_of
from paropt_hpc.averaging.report.rank_record import Record
from paropt_hpc.averaging.report.recommendation import (
    AFTER_WARM_UP,
    CANNOT_TELL,
    Measured,
    Recommendation,
    applied,
    exact_suits_all_loops,
    recommend,
    recommend_by_bytes,
)
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.intra_node import nodes_of
from paropt_hpc.exchange.reducer import filled
from paropt_hpc.gossip.hierarchical import messages_per_link
from paropt_hpc.gossip.options import has_fixed_edges

_SEE_BENCH = f"{CANNOT_TELL}, so run paropt bench with the nodes and ranks of this job"


def conclude(
    engine: Engine,
    options: dict[str, Any],
    record: Record,
    latency: float,
    exact_bytes: float,
    coding: CodecSpeed,
    *,
    is_hidden: bool,
) -> dict[str, Any]:
    """Return the fields of a report, the `changed` options, and any advice `recommendation`."""
    comm = engine.comm
    found: dict[str, Any] = {"link_bytes": _busiest(comm, record.link_bytes.mean(axis=0))}
    link = [float(_busiest(comm, record.own_link_bytes)), latency]
    if is_hidden:
        step = float((record.computing + record.inside + record.others_inside).mean())
        now = _measured(engine, with_settings(options), [step, 0.0, 0.0, *link], exact_bytes)
        advice = recommend_by_bytes(options, now, comm.shape)
        if not advice.changed:
            advice = advice._replace(remark="; ".join(filter(None, [_SEE_BENCH, advice.remark])))
        found |= {"diagnosis": "unknown"}
    else:
        parts = _split(engine, record)
        step = sum(parts[:4])
        own = _own_part(record, parts)
        now = _measured(engine, with_settings(options), [*own, *link], exact_bytes)
        now = now._replace(others=step - sum(own), coding=coding)
        advice = recommend(options, now, comm.shape)
        asks_for_fewer_bytes = advice.changed and applied(options, advice.changed)
        is_slow = parts.diagnosis == "slow link" or asks_for_fewer_bytes
        if is_slow and not engine.method.gossips and not exact_suits_all_loops(now, comm.shape):
            found["by_loop"] = _by_loop(engine, options, now, advice)
        # Only the exact mean would keep the guarantee of a tolerance.
        if options.get("rtol"):
            stay = Recommendation({}, step, 1.0)
            advice = recommend_by_bytes(options, now, comm.shape) if now.exact_sends_less else stay
        for remark in _remarks(comm, now, parts, is_by_loop="by_loop" in found):
            advice = advice._replace(remark="; ".join(filter(None, [advice.remark, remark])))
            if "by_loop" in found:
                found["by_loop"][-1] += f"; {remark}"
        found |= parts._asdict()
    if engine.recorder.calls <= (warm_up := engine.recorder.warm_up):
        advice = Recommendation({}, step, 1.0, f"{AFTER_WARM_UP} of {warm_up} steps")
        found.pop("by_loop", None)
    assert now.sending is not None
    return found | {
        "form": now.sending.encoding,
        "reason": now.sending.reason,
        "step_seconds": step,
        "changed": advice.changed,
        "predicted_seconds": advice.predicted_seconds,
        "remark": advice.remark,
    }


def _remarks(
    comm: Communicator, now: Measured, parts: diagnosis.Split, *, is_by_loop: bool
) -> Iterator[str]:
    """Yield what the advice rests on, and what it leaves out."""
    weighs_encoding = is_by_loop or (now.is_worth_changing and not now.exact_sends_less)
    if weighs_encoding and may_compress(comm, now.entries):
        yield now.coding.remark
    step = sum(parts[:4])
    others = parts.encoding + parts.transfer - now.encoding - now.transfer
    if others > diagnosis.MATTERS * step:
        yield f"other Averagers take {others / step:.0%} of a step, so see their reports too"


def _by_loop(
    engine: Engine, options: dict[str, Any], now: Measured, advice: Recommendation
) -> list[str]:
    """Return the recommendation for SGD, and that for other loops."""
    shape = engine.comm.shape
    reason = why_exact(engine.comm, engine.packing, recommendation.RTOL)
    if now.sending == recommendation.NO_SAVING and options["rtol"] >= recommendation.RTOL:
        reason = recommendation.NO_SAVING.reason
    return [
        recommendation.for_sgd(options, advice),
        recommendation.for_other_loops(options, now, shape, reason),
    ]


def _split(engine: Engine, record: Record) -> diagnosis.Split:
    """Split a step as if all Averagers made one call."""
    calls, seen = record.others_calls[:, 0].astype(int), np.zeros(len(record.inside))
    inside = record.inside + diagnosis.amortized(record.others_inside, calls)
    encoding = record.encoding
    if engine.comm.size == 1:  # it only copies
        encoding = inside.mean(axis=0)
    gossip = engine.method.gossips, record.others_gossip.any()
    for seconds, gossips in zip((record.inside, record.others_inside), gossip, strict=True):
        if calls.any() and not gossips:  # in a mean, all ranks have waited for the last one
            seen += (seconds - seconds.min(axis=1, keepdims=True)).mean(axis=1)
    graph = _graph(engine, len(inside))
    load = diagnosis.Load(_busiest(engine.comm, record.link_bytes), record.collectives.max(axis=1))
    parts = diagnosis.split(record.computing, inside, encoding, graph, record.aside, seen, load)
    if engine.comm.shape.nodes == 1 and parts.diagnosis.endswith("link"):
        is_high = parts.transfer > advisor.HIGH * sum(parts[:4])
        return parts._replace(diagnosis="shared memory" if is_high else "computation")
    return parts


def _own_part(record: Record, parts: diagnosis.Split) -> list[float]:
    """Return this Averager's part of the rest of a step, of the encoding and of the transfer.

    Against the whole computation, none of many Averagers would be worth a change.
    """
    own, others = (one.min(axis=1).mean() for one in (record.inside, record.others_inside))
    share = own / (own + others) if others else 1.0
    seconds = share * (parts.encoding + parts.transfer)
    encoding = min(record.own_encoding.mean(), parts.encoding, seconds)
    rest = (parts.computation + parts.waiting) * max(share, 1 / (1 + record.others.max()))
    return [rest, encoding, seconds - encoding]


def _measured(
    engine: Engine, options: dict[str, Any], numbers: list[float], exact_bytes: float
) -> Measured:
    """Complete the first fields of the result, up to the latency."""
    method: Any = engine.method
    shape, packing = engine.comm.shape, engine.packing
    by_nodes = 1.0
    may_group = shape.has_levels and not options.get("hierarchical")
    if may_group and isinstance(options.get("topology"), str):
        ranks, nodes = messages_per_link(method.given.topology, nodes_of(engine.comm))
        by_nodes = nodes / ranks if ranks else 1.0
    is_fixed = not method.gossips or has_fixed_edges(
        method.given.topology, method.given.hierarchical
    )
    sizes = packing.size, packing.dtype.itemsize
    shapes = tuple(filled(real_shapes(engine.specs)))
    known = [0.0, sending_of(engine), partial(share_of, engine), exact_bytes]
    now = Measured._make([*numbers, *sizes, by_nodes, is_fixed, shapes, *known, CodecSpeed()])
    return recommendation.as_measured(now, shape)


def _graph(engine: Engine, steps: int) -> diagnosis.Graph | None:
    """Return who has waited for whom in the last steps; None if all have for all."""
    method: Any = engine.method
    tracked = method.gossip if method.tracks else None
    if not method.gossips or (tracked and tracked.fallback.step):
        return None
    topology, ranks = method.given.topology, range(engine.comm.size)
    nodes = [[rank] for rank in ranks] if topology.size == len(ranks) else nodes_of(engine.comm)
    first = method.steps_taken - steps
    sources = [
        [list(topology.neighbors(node, max(0, step)).sources) for node in range(len(nodes))]
        for step in range(first, first + min(steps, topology.period))
    ]
    overlaps = method.given.overlap and not (tracked and tracked.end_of_overlap.step)
    return diagnosis.Graph(sources, nodes, bool(overlaps))


def _busiest(comm: Communicator, link_bytes: Any) -> Any:
    """Return the largest sum over a node; the last axis is that of the ranks."""
    return np.max([link_bytes[..., list(node)].sum(axis=-1) for node in nodes_of(comm)], axis=0)
