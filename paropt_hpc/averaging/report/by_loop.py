"""The two recommendations for a slow link, since a report cannot tell what kind of loop it sees."""

import math
from typing import Any

from paropt_hpc.averaging.report.advisor import written_time
from paropt_hpc.averaging.report.recommendation import (
    Measured,
    Recommendation,
    applied,
    dense_bytes,
    dense_seconds,
    recommend_by_bytes,
    written_advice,
)
from paropt_hpc.comm.network.cost_model import Shape
from paropt_hpc.exchange._mean import Sending

RTOL = 1e-4  # the tolerance to try first
NO_SAVING = Sending("dense", "the terms cancel, or their magnitudes differ too much within blocks")
_NEARLY_DENSE = 0.9


def for_sgd(options: dict[str, Any], advice: Recommendation) -> str:
    """Return the advice in terms of a `method`."""
    advised = applied(options, advice.changed) if advice.changed else None
    text = written_advice(advised, advice.predicted_seconds, advice.step_cost, advice.remark)
    return f"for SGD, {text}"


def for_other_loops(options: dict[str, Any], now: Measured, shape: Shape, why_exact: str) -> str:
    """Return the advice on `rtol`; `why_exact` says why it would not round these arrays."""
    loops = "for solvers, statistics and other loops"
    if now.exact_sends_less:
        return f"{loops}, Averager(comm); {recommend_by_bytes(options, now, shape).remark}"
    if why_exact:
        return f"{loops}, exact means; rtol would change nothing, because {why_exact}"
    if (rtol := options.get("rtol", 0)) >= RTOL:
        looser = "; rtol=1e-3 would save up to 3 bits per entry" * bool(rtol < 10 * RTOL)
        return f"{loops}, keep rtol={float(rtol):g}{looser}"
    bits = 15.5 + 0.75 * math.log2(shape.nodes)  # what noise needs
    rounded_bytes = dense_bytes(now, shape) * bits / (8 * now.itemsize)
    if now.exact_bytes < rounded_bytes or (
        now.sent_as == "dense" and 0 < now.link_bytes < rounded_bytes
    ):
        return f"{loops}, exact means; they skip so many zeros that rtol would save little"
    streaming = dense_seconds(now, shape) * bits / (8 * now.itemsize)
    coding = now.coding.rounding * now.entries / shape.node_size  # it overlaps the transfer
    seconds = now.rest + now.others + now.transfer - now.streaming + max(streaming, coding)
    return (
        f"{loops}, Averager(comm, rtol=1e-4), for {written_time(seconds)} per step and a bound on "
        "the error of every call"
    )


def as_measured(now: Measured, shape: Shape) -> Measured:
    """Correct the form of steps with a tolerance, which only their bytes reveal."""
    if now.sent_as == "rounded" and now.link_bytes > _NEARLY_DENSE * dense_bytes(now, shape):
        return now._replace(sending=NO_SAVING)
    return now
