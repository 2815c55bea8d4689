"""What one rank has measured in the steps of a report, and whether BLAS took its cores; local."""

import sys
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.affinity import (
    BLAS_TIMEOUT,
    binding_advice,
    blas_threads,
    cores_per_rank,
    requested_threads,
)
from paropt_hpc.averaging.engine import Engine
from paropt_hpc.averaging.options import with_settings
from paropt_hpc.averaging.report import diagnosis
from paropt_hpc.averaging.report.encodings import sending_of
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.intra_node import nodes_of
from paropt_hpc.gossip.hierarchical import messages_per_link

Others = dict[Engine, dict[str, Any]]  # further Averagers of the communicator, with their options


class Record(NamedTuple):
    """What a rank has measured; on rank 0, each field gets a last axis for the ranks."""

    # Means over the steps.
    own_encoding: Any
    own_link_bytes: Any
    others: Any  # how many they are
    others_gossip: Any
    # For each step.
    computing: Any
    inside: Any
    aside: Any  # the part of `computing` in collectives that are no steps
    others_inside: Any
    others_calls: Any
    encoding: Any  # of all Averagers
    link_bytes: Any  # likewise
    collectives: Any  # of this one

    @classmethod
    def of_rows(cls, rows: NDArray[np.float64], count: int) -> "Record":
        """Return the record of all ranks, given a row of each with so many steps."""
        means, steps = np.split(rows.T, [cls._fields.index("computing")])
        return cls(*means, *steps.reshape(-1, count, len(rows)))


def count_steps(engine: Engine, others: Others) -> int:
    """Return the steps to cover; an Averager that is called more often remembers fewer of them."""
    count = engine.recorder.count_new()
    begins = np.array([end - inside - before for before, inside, _, end in engine.recorder.steps])
    for steps in (one.recorder.steps for one in others):
        if len(steps) == steps.maxlen:
            count = min(count, int((begins >= steps[0][-1]).sum()) or count)
    return count


def record_of(engine: Engine, options: dict[str, Any], others: Others, count: int) -> Record:
    """Return this rank's last steps, with those that other Averagers have taken between them."""
    recorder = engine.recorder
    computing, inside, aside, ends = np.array(recorder.steps)[-count:].T
    sums, gossip = _of_others(others, ends[0] - inside[0] - computing[0], ends)
    calls = sums[:, 0].astype(int)
    beside = np.minimum(sums[:, 1], aside)
    blocked = np.median([x for call, x in recorder.blocked if call > recorder.calls - count] or 0)
    if blocked > diagnosis.MATTERS * computing.mean():
        aside = np.minimum(aside + blocked, computing)
    encoding, link_bytes, collectives = _per_call(engine, options, count).T
    return Record(
        own_encoding=encoding.mean(),
        own_link_bytes=link_bytes.mean(),
        others=len(gossip),
        others_gossip=any(gossip),
        computing=computing - beside,
        inside=inside,
        aside=aside - beside,
        others_inside=beside,
        others_calls=calls,
        encoding=encoding + diagnosis.amortized(sums[:, [2]], calls)[:, 0],
        link_bytes=link_bytes + diagnosis.amortized(sums[:, [3]], calls)[:, 0],
        collectives=collectives,
    )


def _of_others(
    others: Others, begin: float, ends: NDArray[np.float64]
) -> tuple[NDArray[np.float64], list[bool]]:
    """Return their calls, seconds, encoding and bytes in each step, and which of them gossip."""
    sums = np.zeros((len(ends), 4))
    gossip = []
    for other, options in others.items():
        _, seconds, _, moments = np.array(other.recorder.steps).T
        (covered,) = np.nonzero((begin < moments) & (moments <= ends[-1]))
        if covered.size:
            measured = _per_call(other, options, len(moments) - covered[0])[: covered.size, :2]
            rows = np.column_stack([np.ones(covered.size), seconds[covered], measured])
            np.add.at(sums, np.searchsorted(ends, moments[covered]), rows)
            gossip.append(other.method.gossips)
    return sums, gossip


def _per_call(engine: Engine, options: dict[str, Any], count: int) -> NDArray[np.float64]:
    """Return a row for each of the last calls: encoding, bytes on the link, and collectives."""
    recorder = engine.recorder
    first = recorder.calls - count + 1
    recent = [one for one in recorder.samples if one[0] >= first]
    samples = np.array(recent or [*recorder.samples][-1:] or [(0, 0, 0, 0)], float)
    rows = np.tile([np.median(samples[:, 1]), samples[:, 2].mean(), 0], (count, 1))
    if recorder.varies and recent:
        rows[samples[:, 0].astype(int) - first] = samples[:, 1:]
    if sending_of(engine).encoding == "dense":
        # An exact sum is busy with its bytes, which is transfer, and with the zeros that it skips.
        rows[:, 0] *= _skipped_share(engine, samples[:, 2].mean())
    rows[:, 1] = _link_bytes(engine, with_settings(options), rows[:, 1])
    return rows


def _skipped_share(engine: Engine, sent: float) -> float:
    """Return the share of this rank's bytes of an exact sum that have not traveled."""
    lane = engine.comm.transport.lane
    if engine.method.gossips or lane is None or not lane.native.has_skipped():
        return 0.0
    return max(0.0, 1 - sent * len(engine.comm.node_ranks) / max(1.0, _dense_bytes(engine)))


def _dense_bytes(engine: Engine) -> float:
    """Return what a node sends in a ring all-reduce without zeros to skip."""
    packing = engine.packing
    return float((2 - 2 / engine.comm.shape.nodes) * packing.size * packing.dtype.itemsize)


def _link_bytes(engine: Engine, options: dict[str, Any], sent: Any) -> Any:
    """Return this rank's part of what its node sends; `sent` includes messages inside the node."""
    method: Any = engine.method
    comm, shape, packing = engine.comm, engine.comm.shape, engine.packing
    if shape.nodes == 1 or not shape.has_levels or options.get("hierarchical"):
        return sent if shape.nodes > 1 else 0.0
    if not method.gossips and method.sending.encoding != "dense":
        is_by_ranks = method.sending.encoding == "topk"
        return sent * ((shape.nodes - 1) / (shape.ranks - 1) if is_by_ranks else 1)
    algorithm = comm.choice.choose("auto", packing.size * packing.dtype.itemsize)
    if algorithm == "hierarchical" and not (method.gossips or engine.is_on_gpu):
        return sent  # all of which has left the node
    if comm.rank > 0:  # the formulas below are for a whole node
        return 0.0
    if method.gossips:
        graph = method.given.topology
        targets = np.mean([len(graph.neighbors(0, step).targets) for step in range(graph.period)])
        return messages_per_link(graph, nodes_of(comm))[0] * sent / (targets or 1)
    return _dense_bytes(engine)


def crowding(comm: Communicator) -> str:
    """Return the remark of the first rank that has one; collective."""
    return next(filter(None, comm.gather_texts(_own_remark(comm))), "")


def _own_remark(comm: Communicator) -> str:
    threads, cores = blas_threads(), cores_per_rank(comm.node_size)
    is_as_requested = 0 < requested_threads() <= cores and threads <= cores
    if not is_as_requested and (advice := binding_advice(comm.node_size)):
        return advice
    if threads > (cores := max(1, cores)):
        return (
            f"too many BLAS threads can slow the steps: rank {comm.rank} has {threads}, but cores "
            f"for {cores}, so set OMP_NUM_THREADS={cores} and unset your BLAS's own variable"
        )
    native = sys.modules.get("paropt_hpc._native")
    if native and native.crowded_loops():
        return (
            f"the kernels of rank {comm.rank} kept to one thread while others held their cores; if "
            f"those are OpenBLAS's, start the job with {'='.join(BLAS_TIMEOUT)} or by paropt run"
        )
    return ""
