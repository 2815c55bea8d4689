"""What `Averager.report` gathers, concludes and prints."""

import json
import math
import socket
import time
from dataclasses import dataclass
from typing import Any

import numpy as np

from paropt_hpc.averaging import advisor, diagnosis
from paropt_hpc.averaging.advisor import written_size, written_time
from paropt_hpc.averaging.engine import Engine
from paropt_hpc.averaging.forms import shapes_of
from paropt_hpc.averaging.recommendation import Measured, recommend
from paropt_hpc.comm import Communicator
from paropt_hpc.comm._node import nodes_of
from paropt_hpc.errors import ConfigError
from paropt_hpc.gossip.by_nodes import messages_per_link
from paropt_hpc.gossip.options import Options

_PARTS = "computation", "waiting", "encoding", "transfer"
_FINDINGS = {
    "no steps": "there is no complete step yet; report after a few calls",
    "unknown": "the GPU works in the background, so only a profiler can split the step",
    "computation": "the computation limits the speed",
    "encoding": "the encoding limits the speed",
    "shared memory": "the exchange inside the node limits the speed",
    "slow link": "the link limits the speed",
    "unsteady link": "the link is unsteady; check its error counters, and other jobs on it",
    "slow rank": "{who} is slower in most steps; give it less work, or replace its host",
    "stalls": "ranks stall at random{mostly}; check the loading of data, and other jobs",
}


@dataclass(frozen=True)
class Report:
    """Where the time of a step goes, and what to do; the same on all ranks. Print it.

    Times are in seconds per step, as means over the ranks. What is not known is None.

    Parameters
    ----------
    steps : int
        The number of steps that it covers.
    step_seconds : float
        From one call to the next.
    computation, waiting, encoding, transfer : float
        The parts of a step: between the calls, for slower ranks, for compressing and decoding, and
        for moving data. What overlaps the computation does not count. `shares` has the fractions.
    link_bytes : float
        What the busiest node sends to others in a step; an estimate if nodes have several ranks.
    variation : float
        The coefficient of variation of the transfer, if that is at least a tenth of a step.
    diagnosis : str
        "computation", "encoding", "shared memory", "slow link", "unsteady link", "slow rank" or
        "stalls". It is "no steps" before the second call, and "unknown" for arrays on a GPU.
    slow_rank : int
        The rank that the others wait for.
    slow_host : str
        Its host.
    options : dict
        The recommended arguments, as in ``Averager(comm, **report.options)``.
    changes : bool
        Whether they differ from the present ones.
    predicted_seconds : float
        The time of a step with them.
    step_cost : float
        The steps that they need to reach a loss over those of dense training, in our benchmarks.
    remark : str
        What else to know of the recommendation.
    """

    options: dict[str, Any]
    diagnosis: str = "no steps"
    steps: int = 0
    step_seconds: float | None = None
    computation: float | None = None
    waiting: float | None = None
    encoding: float | None = None
    transfer: float | None = None
    link_bytes: float | None = None
    variation: float | None = None
    slow_rank: int | None = None
    slow_host: str | None = None
    changes: bool = False
    predicted_seconds: float | None = None
    step_cost: float = 1.0
    remark: str = ""

    @property
    def shares(self) -> dict[str, float]:
        """The four parts as fractions of a step; empty if they are not known."""
        if self.computation is None or not self.step_seconds:
            return {}
        return {name: getattr(self, name) / self.step_seconds for name in _PARTS}

    def __str__(self) -> str:
        who = f"rank {self.slow_rank} on {self.slow_host}"
        mostly = "" if self.slow_rank is None else f", mostly {who}"
        finding = _FINDINGS[self.diagnosis].format(who=who, mostly=mostly)
        if mostly and who not in finding:
            finding += f"; the others also wait for {who}"
        if self.step_seconds is None or self.predicted_seconds is None:
            return f"diagnosis: {finding}\nrecommendation: change nothing"
        shares = ", ".join(f"{name} {share:.0%}" for name, share in self.shares.items())
        link = f"{written_size(self.link_bytes)} per step" if self.link_bytes else "not used"
        if self.variation is not None and self.link_bytes:
            link += f"; the transfer varies by {self.variation:.0%}"
        advice = f"change nothing; a step stays at {written_time(self.predicted_seconds)}"
        if self.changes:
            arguments = "".join(f", {name}={_shown(one)}" for name, one in self.options.items())
            cost = f"up to {self.step_cost - 1:.0%} more" if self.step_cost > 1 else "no more"
            advice = (
                f"Averager(comm{arguments}), for {written_time(self.predicted_seconds)} per step "
                f"and {cost} steps than dense training"
            )
        return (
            f"step: {written_time(self.step_seconds)}, the mean of {self.steps}"
            f"{shares and ': '}{shares}\nlink: {link}\ndiagnosis: {finding}\n"
            f"recommendation: {advice}{self.remark and '; '}{self.remark}"
        )


def _shown(value: Any) -> str:
    return repr(value) if isinstance(value, str) else str(value) if np.isscalar(value) else "..."


def gather(engine: Engine, options: dict[str, Any]) -> Report:
    """Return the report for an `Averager` with these options; collective."""
    comm, recorder = engine.comm, engine.recorder
    warm_up = recorder.warm_up
    if engine.started:
        engine.method.compare_steps()
    counts = comm.gather_vectors([recorder.count_new(), engine.is_on_gpu])
    if not (count := int(counts[:, 0].min())):
        return Report(dict(options))
    samples = [one for one in recorder.samples if one[0] > recorder.calls - count]
    _, busy, sent = np.array(samples or [*recorder.samples][-1:] or [(0, 0, 0)], float).T
    own = np.append(np.array(recorder.steps)[-count:], [np.median(busy), sent.mean()])
    rows = np.empty((comm.size if comm.rank == 0 else 1, own.size))
    comm.gather(own, rows)
    hosts, latency, found = comm.gather_texts(socket.gethostname()), _barrier_seconds(comm), {}
    with comm.raise_on_all_ranks():
        if comm.rank == 0:  # once, so that all ranks follow the same advice
            found = _conclude(engine, options, rows.T, latency, is_on_gpu=any(counts[:, 1]))
            if recorder.calls <= warm_up and found["diagnosis"] != "unknown":
                found |= {"remark": f"report again after the warm-up of {warm_up} steps"}
                found |= {"changed": {}, "predicted_seconds": found["step_seconds"]}
    found = json.loads(comm.gather_texts(json.dumps(found, default=float))[0])
    changed, slow = found.pop("changed", {}), found.get("slow_rank")
    advised = {name: one for name, one in (options | changed).items() if one is not None}
    host = None if slow is None else hosts[slow]
    found["step_cost"] = advisor.steps_of(advised, comm.shape)
    return Report(advised, steps=count, slow_host=host, changes=bool(changed), **found)


def _barrier_seconds(comm: Communicator) -> float:
    """Measure the part of an exchange that fewer bytes do not shorten."""
    moments = []
    for _ in range(4):
        comm.barrier()
        moments.append(time.perf_counter())
    return float(np.median(np.diff(moments)))


def _conclude(
    engine: Engine, options: dict[str, Any], table: Any, latency: float, *, is_on_gpu: bool
) -> dict[str, Any]:
    """Return the fields of a report, and the `changed` options; `table` has a column per rank."""
    method: Any = engine.method
    shape, packing = engine.comm.shape, engine.packing
    (computing, inside, aside), (busy, sent) = (table[at:-2:3] for at in range(3)), table[-2:]
    found: dict[str, Any] = {"link_bytes": (link_bytes := _link_bytes(engine, options, sent))}
    if is_on_gpu:
        step = float((computing + inside).mean())
        return found | {"diagnosis": "unknown", "step_seconds": step, "predicted_seconds": step}
    encodes = "bits" in options if method.gossips else method.watch is not None
    encoding = busy * encodes if shape.ranks > 1 else inside.mean(axis=0)  # alone, it only copies
    parts = diagnosis.split(computing, inside, encoding, _graph(engine, len(inside)), aside)
    found["step_seconds"] = step = sum(parts[:4])
    if shape.nodes == 1 and parts.diagnosis.endswith("link"):
        is_high = parts.transfer > advisor.HIGH * step
        parts = parts._replace(diagnosis="shared memory" if is_high else "computation")
    by_nodes = 1.0
    may_group = shape.has_levels and not options.get("hierarchical")
    if may_group and isinstance(options.get("topology"), str):
        ranks, nodes = messages_per_link(method.given.topology, nodes_of(engine.comm))
        by_nodes = nodes / ranks if ranks else 1.0
    times = parts.computation + parts.waiting, parts.encoding, parts.transfer
    now = Measured(*times, link_bytes, latency, packing.size, packing.dtype.itemsize, by_nodes)
    is_fixed = not method.gossips or _is_fixed(method.given)
    now = now._replace(is_fixed=is_fixed, shapes=tuple(shapes_of(engine.forms)))
    return found | parts._asdict() | recommend(options, now, shape)._asdict()


def _is_fixed(given: Options) -> bool:
    try:
        given._replace(bits=4, overlap=True, momentum=0.0).checked(rank=1)  # rank 0 would warn
    except ConfigError:
        return False
    return True


def _graph(engine: Engine, steps: int) -> diagnosis.Graph | None:
    """Return who has waited for whom in the last steps; None if all have for all."""
    method: Any = engine.method
    if not method.gossips:
        return None
    topology, ranks = method.given.topology, range(engine.comm.size)
    nodes = [[rank] for rank in ranks] if topology.size == len(ranks) else nodes_of(engine.comm)
    first = method.steps_taken - steps
    sources = [
        [list(topology.neighbors(node, max(0, step)).sources) for node in range(len(nodes))]
        for step in range(first, first + min(steps, topology.period))
    ]
    return diagnosis.Graph(sources, nodes, bool(method.given.overlap))


def _link_bytes(engine: Engine, options: dict[str, Any], sent: Any) -> float:
    """Return what the busiest node sends; the counters include messages that stay in a node."""
    method: Any = engine.method
    shape, nodes, packing = engine.comm.shape, nodes_of(engine.comm), engine.packing
    busiest = float(max(math.fsum(sent[list(node)]) for node in nodes))
    if shape.nodes == 1 or not shape.has_levels or options.get("hierarchical"):
        return busiest if shape.nodes > 1 else 0.0
    if method.gossips:
        graph = method.given.topology
        targets = np.mean([len(graph.neighbors(0, step).targets) for step in range(graph.period)])
        return float(messages_per_link(graph, nodes)[0] * sent[0] / (targets or 1))
    if method.watch is None:
        return float((2 - 2 / shape.nodes) * packing.size * packing.dtype.itemsize)
    return busiest * ((shape.nodes - 1) / (shape.ranks - 1) if "density" in options else 1)
