"""Each collective beside what a user of mpi4py would write.

The help of ``paropt bench`` reads the tables at the end, so the methods are imported on use.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

import paropt_hpc
from paropt_hpc.bench.sparse_kernels import DENSITY
from paropt_hpc.bench.timing import Call
from paropt_hpc.comm import Communicator, topology
from paropt_hpc.comm.core import native
from paropt_hpc.compress import MIN_ENTRIES
from paropt_hpc.kernels import message

Vector = NDArray[np.float32]

_MAX_DOUBLING_BYTES = 1 << 20  # on full nodes, doubling can take minutes for a long vector


class Comparison(NamedTuple):
    """Calls that leave the same values in some buffers, or return equal lists of messages."""

    ours: Mapping[str, Call]
    baseline: Call
    buffers: tuple[Vector, ...]
    bus_share: float  # the bus bytes of nccl-tests over those of the vector, without compression
    settings: Mapping[str, Call] = {}  # our call with another argument, the preferred ones first
    collectives_per_call: int = 1
    baseline_bytes: float | None = None  # what the baseline sends, if we compress
    is_exact: bool = True
    is_sparse: bool = False  # whether ours delays most entries of the first buffer
    mixing: tuple[str, ...] = ()  # those of ours that gossip with other weights than the baseline
    rtol: float = 0.0  # of ours
    density: float = 1.0  # the share of the entries that are not zero


def plain_calls(
    comm: Communicator, x: Vector, y: Vector, part: Vector
) -> dict[str, tuple[Call, Call]]:
    """Return our call and mpi4py's by name; `x` and `y` hold a `part` for each rank.

    A call with a root runs twice, for the first rank and the last. With one root, the senders
    would run ahead, and a loop would not show the latency.
    """
    from mpi4py import MPI

    world, last = MPI.COMM_WORLD, comm.size - 1

    def twice(call: Callable[..., object], *buffers: Vector) -> Call:
        one, other = partial(call, *buffers, 0), partial(call, *buffers, last)
        return lambda: (one(), other())

    return {
        "allreduce": (lambda: comm.allreduce(x), lambda: world.Allreduce(MPI.IN_PLACE, x)),
        "reduce_scatter": (
            lambda: comm.reduce_scatter(x, part),
            lambda: world.Reduce_scatter_block(x, part),
        ),
        "allgather": (lambda: comm.allgather(part, x), lambda: world.Allgather(part, x)),
        "alltoall": (lambda: comm.alltoall(x, y), lambda: world.Alltoall(x, y)),
        "broadcast": (twice(comm.broadcast, x), twice(world.Bcast, x)),
        "gather": (twice(comm.gather, part, x), twice(world.Gather, part, x)),
        "scatter": (twice(comm.scatter, x, part), twice(world.Scatter, x, part)),
        "barrier": (lambda: comm.barrier(), lambda: world.Barrier()),
    }


def _plain(name: str, comm: Communicator, x: Vector) -> Comparison:
    other = np.empty(x.size if name == "alltoall" else x.size // comm.size, x.dtype)
    ours, theirs = plain_calls(comm, x, other, other)[name]
    share = 1 if name == "broadcast" else 1 - 1 / comm.size
    count = 2 if name in ("broadcast", "gather", "scatter") else 1
    return Comparison({"paropt": ours}, theirs, (x, other), share, collectives_per_call=count)


def _allreduce(comm: Communicator, x: Vector) -> Comparison:
    from mpi4py import MPI

    ours = {name: partial(comm.allreduce, x, "sum", name) for name in ("ring", "auto")}
    theirs = partial(MPI.COMM_WORLD.Allreduce, MPI.IN_PLACE, x)
    names = ["auto", *_algorithms(comm, x), "mpi"]
    settings = {f'algorithm="{name}"': partial(comm.allreduce, x, "sum", name) for name in names}
    return Comparison(ours, theirs, (x,), 2 - 2 / comm.size, settings)


def _rounded_allreduce(comm: Communicator, x: Vector) -> Comparison:
    exact = _allreduce(comm, x)
    return exact._replace(
        ours={"rtol 1e-4": partial(comm.allreduce, x, rtol=1e-4)},
        settings={"rtol=None": exact.ours["auto"]},
        baseline_bytes=exact.bus_share * x.nbytes,
        rtol=1e-4,
    )


def _allreduce_of_zeros(comm: Communicator, x: Vector) -> Comparison:
    from mpi4py import MPI

    out, share = np.empty_like(x), 2 - 2 / comm.size  # in place, a loop would fill the vector
    ours = {"paropt": partial(comm.allreduce, x, out=out)}
    theirs = partial(MPI.COMM_WORLD.Allreduce, x, out)
    return Comparison(ours, theirs, (x, out), share, baseline_bytes=share * x.nbytes, density=0.01)


def _iallreduce(comm: Communicator, x: Vector) -> Comparison:
    from mpi4py import MPI

    def ours(algorithm: str = "auto") -> None:
        comm.iallreduce(x, "sum", algorithm).wait()

    def theirs() -> None:
        MPI.COMM_WORLD.Iallreduce(MPI.IN_PLACE, x).Wait()

    # "mpi" would block, and so is no remedy here.
    settings = {f'algorithm="{name}"': partial(ours, name) for name in _algorithms(comm, x)}
    return Comparison({"paropt": ours}, theirs, (x,), 2 - 2 / comm.size, settings)


def _algorithms(comm: Communicator, x: Vector) -> list[str]:
    names = comm.shape.algorithms() if native.select() else ()
    return [name for name in names if x.nbytes <= _MAX_DOUBLING_BYTES or "doubling" not in name]


def _ring_hops(comm: Communicator, x: Vector) -> list[tuple[int, int, Vector]]:
    """Return target, source and receive buffer for each neighbor on a ring."""
    return [
        ((comm.rank + hop) % comm.size, (comm.rank - hop) % comm.size, np.zeros_like(x))
        for hop in sorted({1, comm.size - 1})
    ]


def _neighbor_mean(comm: Communicator, x: Vector) -> Comparison:
    from mpi4py import MPI

    hops = _ring_hops(comm, x)
    weight, sendrecv = np.float32(1 / (1 + len(hops))), MPI.COMM_WORLD.Sendrecv

    def theirs() -> None:
        for target, source, received in hops:
            sendrecv(x, target, 0, received, source)
        for _, _, received in hops:
            np.add(x, received, x)
        np.multiply(x, weight, x)

    ours = partial(comm.neighbor_exchange, x, topology.ring(comm.size))
    return Comparison({"neighbor_exchange": ours}, theirs, (x,), len(hops))


def _averagers(comm: Communicator, x: Vector, **options: Any) -> dict[str, Call]:
    """Return the default gossip on a ring, after that between nodes if they have several ranks."""
    kinds = ({"hierarchical": True} if comm.shape.has_levels else {}) | {"Averager": False}
    return {
        name: partial(
            paropt_hpc.Averager(comm, topology="ring", hierarchical=by_nodes, **options), x, out=x
        )
        for name, by_nodes in kinds.items()
    }


def _gossip(comm: Communicator, x: Vector) -> Comparison:
    plain, ours = _neighbor_mean(comm, x), _averagers(comm, x)
    return plain._replace(ours={**plain.ours, **ours}, mixing=tuple(ours))


def _exact_gossip(comm: Communicator, x: Vector) -> Comparison:
    ours = _averagers(comm, x, exact=True)
    return _neighbor_mean(comm, x)._replace(ours=ours, mixing=tuple(ours))


def _compressed_mean(comm: Communicator, x: Vector, **options: Any) -> Comparison:
    dense, weight = _allreduce(comm, x), np.float32(1 / comm.size)
    mean = dense._replace(baseline=lambda: (dense.baseline(), np.multiply(x, weight, x)))
    ours, whole = (partial(paropt_hpc.Averager(comm, **one), x, out=x) for one in (options, {}))
    return _quantized(mean, {"Averager": ours}, whole)


def _top_k_mean(comm: Communicator, x: Vector) -> Comparison:
    """Read another buffer: in place, a loop would select from its own sparse result."""
    top_k = paropt_hpc.Averager(
        comm, method="topk", warmup_steps=0, hierarchical=comm.shape.has_levels
    )
    ours = {"Averager": partial(top_k, source := np.zeros_like(x), out=x)}
    mean = _compressed_mean(comm, x)
    settings = {"density=None, bits=None": mean.settings["bits=None"]}
    return mean._replace(ours=ours, buffers=(x, source), settings=settings, is_sparse=True)


def _quantized_gossip(comm: Communicator, x: Vector) -> Comparison:
    dense = _gossip(comm, x)
    return _quantized(dense, _averagers(comm, x, bits=4), dense.ours["Averager"])


def _quantized(dense: Comparison, ours: Mapping[str, Call], whole: Call) -> Comparison:
    """Put an `Averager` that compresses beside the baseline of an uncompressed collective."""
    (x,) = dense.buffers
    return dense._replace(
        ours=ours,
        settings={"bits=None": whole},
        baseline_bytes=dense.bus_share * x.nbytes,
        is_exact=False,
    )


def _sparse(comm: Communicator, x: Vector) -> Comparison:
    from mpi4py import MPI

    from paropt_hpc.exchange import SumMemory, sparse_allreduce

    n, k, rng = x.size, max(1, int(x.size * DENSITY)), np.random.default_rng(comm.rank)
    indices = np.sort(rng.choice(n, k, replace=False)).astype(np.uint32)
    values, room = np.zeros(k, x.dtype), np.zeros(message.max_bytes(n, k, x.dtype), np.uint8)
    gathered = np.tile(indices, comm.size), np.tile(values, comm.size)

    def by(scheme: str) -> Call:
        memory = SumMemory()
        return lambda: sparse_allreduce(
            comm, message.encode(indices, values, n, room), x, scheme, memory=memory
        )

    def theirs() -> None:
        MPI.COMM_WORLD.Allgather(indices, gathered[0])
        MPI.COMM_WORLD.Allgather(values, gathered[1])
        x[:] = 0
        np.add.at(x, *gathered)

    settings = {f'scheme="{name}"': by(name) for name in ("allgather", "split", "dense")}
    ours, sent = {"sparse_allreduce": by("auto")}, 8 * k * (comm.size - 1)
    return Comparison(ours, theirs, (x, values), 2 - 2 / comm.size, settings, baseline_bytes=sent)


def _messages(comm: Communicator, x: Vector, *, gather: bool) -> Comparison:
    """Gather or swap bytes whose lengths the receivers must learn first."""
    from mpi4py import MPI

    world, data = MPI.COMM_WORLD, x.view(np.uint8).reshape(comm.size, -1)
    room, (own, lengths) = np.empty_like(data), np.full((2, comm.size), data.shape[1])
    parts, received = list(data), list(room)

    def theirs() -> object:
        if gather:
            world.Allgather(own[:1], lengths)
            world.Allgatherv(parts[0], [room, lengths])
        else:
            world.Alltoall(own, lengths)
            world.Alltoallv([data, own], [room, lengths])
        return received

    def ours() -> object:
        return comm.allgather_bytes(parts[0]) if gather else comm.alltoall_bytes(parts)

    return Comparison({"paropt": ours}, theirs, (x,), 1 - 1 / comm.size)


def _neighbor_messages(comm: Communicator, x: Vector) -> Comparison:
    from mpi4py import MPI

    hops, ring, data = _ring_hops(comm, x), topology.ring(comm.size), x.view(np.uint8)
    by_source = [hop[2] for hop in sorted(hops, key=lambda hop: hop[1])]
    own, length = np.full((2, 1), x.nbytes)

    def theirs() -> object:
        for target, source, received in hops:
            MPI.COMM_WORLD.Sendrecv(own, target, 0, length, source)
            MPI.COMM_WORLD.Sendrecv(x, target, 0, received, source)
        return by_source

    def ours() -> object:
        return [one.payload for one in comm.neighbor_exchange_bytes(data, ring)]

    return Comparison({"paropt": ours}, theirs, (x,), len(hops))


def _in_parts(n: int, ranks: int) -> int:
    return n + -n % ranks


def _compressible(n: int, ranks: int) -> int:
    return max(n, MIN_ENTRIES)


class Collective(NamedTuple):
    """A collective that can be chosen."""

    prepare: Callable[[Communicator, Vector], Comparison]  # takes the longest buffer
    baseline: str  # the calls of mpi4py
    fit: Callable[[int, int], int] = lambda n, ranks: n  # rounds a length to a possible one
    title: str = ""  # in the results; by default its name


class Method(NamedTuple):
    """A `method` of `Averager`, on arrays that lead it to one of its forms."""

    title: str  # in the results
    name: str  # the argument
    form: str  # in which it settles, as in `Report.form`
    is_correlated: bool = False  # whether successive arrays are


# They can be chosen like collectives, but need steps to settle, and all threads; see `methods`.
METHODS = {
    "method_quantized": Method("quantized", "quantized", "quantized"),
    "method_delta": Method("quantized (low noise)", "quantized", "changes", True),
    "method_topk": Method("topk", "topk", "topk"),
    "method_gossip": Method("gossip", "gossip", "changes"),
}

# If time is short, the first ones get the longest vectors.
COLLECTIVES = {
    "allreduce": Collective(_allreduce, "Allreduce", title="all-reduce"),
    "allreduce_rtol": Collective(_rounded_allreduce, "Allreduce", _compressible, "rounded sum"),
    "allreduce_zeros": Collective(
        _allreduce_of_zeros, "Allreduce", _compressible, "sum of 99% zeros"
    ),
    "gossip": Collective(_gossip, "Sendrecv and NumPy"),
    "sparse_allreduce": Collective(_sparse, "Allgather and NumPy", title="sparse sum"),
    "allreduce_4bit": Collective(
        partial(_compressed_mean, method="quantized", bits=4, hierarchical=False),  # no copies
        "Allreduce and NumPy",
        _compressible,
        "4-bit mean",
    ),
    "topk_2bit": Collective(_top_k_mean, "Allreduce and NumPy", _compressible, "2-bit Top-k"),
    "gossip_4bit": Collective(
        _quantized_gossip, "Sendrecv and NumPy", _compressible, "4-bit gossip"
    ),
    "gossip_exact": Collective(_exact_gossip, "Sendrecv and NumPy", title="exact gossip"),
    "reduce_scatter": Collective(
        partial(_plain, "reduce_scatter"), "Reduce_scatter_block", _in_parts
    ),
    "allgather": Collective(partial(_plain, "allgather"), "Allgather", _in_parts),
    "alltoall": Collective(partial(_plain, "alltoall"), "Alltoall", _in_parts),
    "broadcast": Collective(partial(_plain, "broadcast"), "Bcast"),
    "gather": Collective(partial(_plain, "gather"), "Gather", _in_parts),
    "scatter": Collective(partial(_plain, "scatter"), "Scatter", _in_parts),
    "barrier": Collective(partial(_plain, "barrier"), "Barrier", lambda n, ranks: 0),
    "iallreduce": Collective(_iallreduce, "Iallreduce"),
    "allgather_bytes": Collective(partial(_messages, gather=True), "Allgatherv", _in_parts),
    "alltoall_bytes": Collective(partial(_messages, gather=False), "Alltoallv", _in_parts),
    "neighbor_exchange_bytes": Collective(_neighbor_messages, "Sendrecv"),
}
