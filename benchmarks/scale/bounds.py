"""Lower bounds of the simulated all-reduces, independent of the package's cost model."""

from scale.cluster import HOST_LATENCY, LINKS, SEND, Machine

from paropt_hpc.comm.allreduce.ring_allreduce import DEFAULT_SEGMENT_BYTES
from paropt_hpc.comm.network.cost_model import SizeRange


def lower_bound(machine: Machine, way: SizeRange, nbytes: int) -> float:
    """Return seconds below which an all-reduce in this way cannot end."""
    hosts, each = machine.shape.nodes, machine.per_host
    if way.algorithm == "shared":
        return 0.0
    if each == 1:
        return _between_hosts(machine, way.algorithm, nbytes)
    if way.algorithm != "hierarchical":
        return _on_full_hosts(machine, way.algorithm, nbytes)
    # One stripe's latencies may pass while the link carries the others.
    one = _between_hosts(machine, way.between, nbytes // way.stripes)
    sent = nbytes * sum(share for share, _ in _steps(way.between, hosts, one_way=True))
    between = max(one, sent / LINKS[machine.link][1])
    # Each rank first copies and sums its input, and at last copies the result.
    inside = (5 - 5 / each) * nbytes / machine.memory_rate
    overlaps = way.between == "ring" or machine.ranks % each
    return max(between, inside) if overlaps else between + inside


def _steps(algorithm: str, ranks: int, *, one_way: bool = False) -> list[tuple[float, bool]]:
    """List the share of the vector in each step of the busiest rank, and whether it is added."""
    if algorithm == "ring":
        return [(1 / ranks, True), (1 / ranks, False)] * (ranks - 1)
    depth = ranks.bit_length() - 1
    pair = [(1.0, True), (1.0, False)][one_way:] if ranks > 1 << depth else []
    if algorithm == "recursive_doubling":
        return pair + [(1.0, True)] * depth
    return pair + [(0.5 / 2**step, adds) for step in range(depth) for adds in (True, False)]


def _chain(machine: Machine, algorithm: str, ranks: int, nbytes: int, link: tuple) -> float:
    """Add up consecutive steps. With several segments, only their bytes are sure to count."""
    latency, rate = link
    seconds = 0.0
    for share, adds in _steps(algorithm, ranks):
        length = share * nbytes // 4 * 4
        seconds += length / rate
        if length <= DEFAULT_SEGMENT_BYTES and (length or algorithm == "ring"):
            seconds += latency + adds * 3 * length / machine.memory_rate
    return seconds


def _between_hosts(machine: Machine, algorithm: str, nbytes: int) -> float:
    if machine.shape.nodes <= 2:  # a short ring of two takes a single step
        return (machine.shape.nodes - 1) * nbytes / LINKS[machine.link][1]
    return _chain(machine, algorithm, machine.shape.nodes, nbytes, LINKS[machine.link])


def _on_full_hosts(machine: Machine, algorithm: str, nbytes: int) -> float:
    """Return the greater of two times: of the longest chain of messages, and of a link's bytes."""
    (latency, rate), ranks, hosts = LINKS[machine.link], machine.ranks, machine.shape.nodes
    if algorithm == "ring":
        chunk = nbytes // ranks // 4 * 4
        segment = min(chunk, DEFAULT_SEGMENT_BYTES)
        chain = 2 * (hosts - 1) * (latency + segment / rate)
        chain += 2 * (ranks - hosts - 1) * (HOST_LATENCY + 2 * segment / machine.memory_rate)
        chain += 3 * (ranks - 1) * segment / machine.memory_rate
        sent = 2 * (ranks - 1) * chunk
    else:
        chain = _chain(machine, algorithm, ranks, nbytes, (SEND, float("inf")))
        # At least half the ranks of a host exchange a vector's worth with their farthest partner.
        sent = min(machine.per_host // 2, ranks - machine.per_host) * nbytes
    return max(chain, (hosts > 1) * sent / rate)
