"""The advisor's rules, for the measured step of an `Averager` and in its arguments; pure."""

import math
from collections.abc import Iterator
from itertools import product
from typing import Any, NamedTuple

from paropt_hpc.averaging import advisor
from paropt_hpc.comm.network.cost_model import CostModel, Shape
from paropt_hpc.compress import why_whole
from paropt_hpc.kernels.few_bits import ROW, nbytes

_SELECT_SECONDS = 1e-9  # per entry, on one core; quantizing and decoding take about twice that
_HARMLESS = 1.05  # more steps than that are a trade


class Measured(NamedTuple):
    """A step as it is now, in seconds and bytes."""

    rest: float  # computation and waiting, which fewer bytes do not shorten
    encoding: float
    transfer: float
    link_bytes: float
    latency: float  # of a barrier
    entries: int
    itemsize: int
    by_nodes: float = 1.0  # the bytes of gossip on a link with `hierarchical`, over those now
    is_fixed: bool = True  # whether the graph allows `bits` and `overlap`
    shapes: tuple[tuple[int, ...], ...] = ()

    @property
    def streaming(self) -> float:
        """The part of the transfer that depends on its bytes."""
        return max(self.transfer - self.latency, self.transfer / 10)


class Recommendation(NamedTuple):
    """The options to change, where None removes one, and their effect; see `Report`."""

    changed: dict[str, Any]
    predicted_seconds: float
    step_cost: float
    remark: str = ""


def recommend(options: dict[str, Any], now: Measured, shape: Shape) -> Recommendation:
    """Return the change that shortens a step and reaches a loss soonest, if one is worth it."""
    step = now.rest + now.encoding + now.transfer
    stay = Recommendation({}, step, advisor.steps_of(options, shape))
    if shape.ranks == 1 or now.rest >= (1 - advisor.HIGH) * step:
        return stay
    found = [
        one
        for one in (_gossip if "topology" in options else _exchanges)(options, now, shape)
        if one.changed
        and one.predicted_seconds * max(1, one.step_cost / stay.step_cost) * advisor.WORTH_TUNING
        < step
    ]
    enough = [one for one in found if now.rest >= (1 - advisor.HIGH) * one.predicted_seconds]
    harmless = [one for one in enough if one.step_cost <= _HARMLESS]
    return min(harmless or found, key=lambda x: x.predicted_seconds * x.step_cost, default=stay)


def _exchanges(options: dict[str, Any], now: Measured, shape: Shape) -> Iterator[Recommendation]:
    costs = CostModel()
    if shape.nodes > 1 and now.link_bytes and now.transfer:
        latency = now.latency / math.ceil(math.log2(shape.nodes))
        costs = CostModel(link_latency=latency, link_bandwidth=now.link_bytes / now.streaming)
    is_quantized = "density" not in options and options.get("bits", 0) >= 2 and now.encoding
    work = advisor.Workload(
        now.entries, now.itemsize, states=0, batch=shape.ranks, samples=0, step_seconds=now.rest,
        sample_seconds=0, sample_bytes=0, select_seconds=_SELECT_SECONDS * now.entries,
        few_bits_seconds=now.encoding * shape.node_size if is_quantized else None,
        shapes=now.shapes,
    )  # fmt: skip
    for way, wanted in advisor.averager_ways(work, advisor.Machine(shape, costs)):
        if wanted and shape.nodes == 1:  # compression is for links
            continue
        is_same = all(options.get(name) == wanted.get(name) for name in ("bits", "density"))
        is_same &= options.get("hierarchical", False) >= wanted.get("hierarchical", False)
        changed = {} if is_same else dict.fromkeys(options) | wanted
        is_trade = way.steps > _HARMLESS
        remark = "it gains only after a warm-up, and needs stochastic gradients" * is_trade
        seconds = max(way.seconds, now.rest + now.transfer - now.streaming)  # latency stays
        yield Recommendation(changed, seconds, way.steps, remark)


def _gossip(options: dict[str, Any], now: Measured, shape: Shape) -> Iterator[Recommendation]:
    """Keep the graph, since an all-reduce would need another loop."""
    bits, overlaps = options.get("bits"), bool(options.get("overlap"))
    streaming = now.streaming + overlaps * (now.rest + now.encoding)
    latency = now.transfer - now.streaming

    def size(bits: float | None) -> float:
        return nbytes(ROW, int(bits)) / ROW if bits else now.itemsize

    # Overlap lowers the stable learning rate, and further options may exclude it.
    may_overlap = not overlaps and options.keys() <= {"topology", "bits", "hierarchical"}
    if options.get("mixing_momentum") == 0 and not (bits or overlaps):
        now = now._replace(is_fixed=False)  # the user's method may need the product with the matrix
    choices = (
        now.is_fixed and (not bits or bits > 4) and not why_whole(now.entries, shape.ranks),
        now.is_fixed and may_overlap,
        now.by_nodes < 1,
    )
    for quantizes, hides, by_nodes in product(*({False, one} for one in choices)):
        changed = {"bits": 4} if quantizes else {}
        changed |= {"overlap": True} if hides else {}
        changed |= {"hierarchical": True} if by_nodes else {}
        ratio = size(changed.get("bits", bits)) / size(bits) * (now.by_nodes if by_nodes else 1)
        busy = now.rest + (now.encoding or 2 * _SELECT_SECONDS * now.entries * quantizes)
        talk = latency + streaming * ratio
        seconds = max(busy, talk) if hides or overlaps else busy + talk
        remark = "SGD at a high learning rate may need far more" * hides
        if shape.nodes > 1:
            yield Recommendation(
                changed, seconds, advisor.steps_of(options | changed, shape), remark
            )
