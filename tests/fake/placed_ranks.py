"""Communicators whose ranks are placed on nodes at will, and checks of all collectives on them."""

import ml_dtypes
import numpy as np
from mpi4py import MPI

from paropt_hpc.comm import Communicator, intra_node
from paropt_hpc.comm.core import native
from paropt_hpc.comm.network.cost_model import SizeRange

FLAT = ("ring", "recursive_doubling", "halving_doubling")


def placed(world, node, **options):
    """Return a communicator in which this rank is on the node with that number."""

    class Placed(MPI.Intracomm):
        def Split_type(self, *_):
            return self.Split(node)

    return Communicator(Placed(world), **{"check": False} | options)


def force(comm, algorithm, between="ring", stripes=1):
    """Make this the choice of "auto" for all sizes."""
    narrow = "hierarchical_narrow" if algorithm == "hierarchical" else algorithm
    comm.transport.lane.native.set_plan([SizeRange(0, algorithm, narrow, between, stripes)])


def counted(call):
    """Return what this rank's native code does in a call."""
    before = native.load().counts()
    call()
    found = np.subtract(native.load().counts(), before).tolist()
    return dict(zip(("sent", "received", "messages", "rounds", "touched"), found, strict=True))


def reduction_faults(world, comm, n, dtype, op):
    """Compare with the exact result, between the ranks, and with the reduce-scatter."""
    rows = np.random.default_rng(n).standard_normal((comm.size, n)).astype(dtype)
    own, exact = rows[comm.rank].copy(), getattr(np, op)(rows.astype(np.float64), axis=0)
    result = comm.allreduce(own, op, out=np.empty_like(own))
    tolerance = (
        8 * comm.size * float(ml_dtypes.finfo(dtype).eps) / (comm.size if op == "mean" else 1)
    )
    part, whole = np.empty(n // comm.size, dtype), own[: n - n % comm.size].copy()
    comm.reduce_scatter(whole, part, op)
    comm.allreduce(whole, op)
    checks = {
        "value": np.allclose(result.astype(np.float64), exact, rtol=0, atol=tolerance),
        "in place": comm.allreduce(own, op).tobytes() == result.tobytes(),
        "other ranks": world.bcast(result.tobytes()) == result.tobytes(),
        "reduce-scatter": part.tobytes() == np.split(whole, comm.size)[comm.rank].tobytes(),
    }
    return [f"{op} of {n} {dtype}: {name}" for name, right in checks.items() if not right]


def all_reduction_faults(world, comm, sizes):
    ways, faults = [(name,) for name in FLAT], []
    for stripes in {1, comm.shape.node_size}:
        ways += [("hierarchical", between, stripes) for between in FLAT]
    for way in ways:
        force(comm, *way)
        for n in sizes:
            for dtype, op in ("f4", "mean"), ("f8", "max"), ("f2", "mean"):
                faults += [f"{way}: {text}" for text in reduction_faults(world, comm, n, dtype, op)]
    return faults


def movement_faults(comm, n):
    """Move parts of up to n bytes in every way."""
    rank, size, random = comm.rank, comm.size, np.random.default_rng(n)
    rows, checks = random.integers(0, 256, (size, n), np.uint8), {}
    rows.flags.writeable = False
    comm.allgather(rows[rank], out := np.zeros_like(rows))
    checks["allgather"] = out, rows
    for root in {0, size // 2, size - 1}:
        comm.broadcast(out := rows if rank == root else np.zeros_like(rows), root)
        checks[f"broadcast {root}"] = out, rows
        comm.gather(rows[rank], out := np.zeros_like(rows), root)
        checks[f"gather {root}"] = out, rows * (rank == root)
        comm.scatter(rows if rank == root else None, out := np.zeros(n, np.uint8), root)
        checks[f"scatter {root}"] = out, rows[rank]
    comm.barrier()
    comm.alltoall(rows + np.uint8(rank), out := np.zeros_like(rows))
    checks["alltoall"] = out, rows[rank] + np.arange(size, dtype=np.uint8)[:, None]
    lengths = random.choice([0, n // 50, n], (size, size))
    outgoing = [rows[rank, :length] for length in lengths[rank]]
    expected = [row[:length] for row, length in zip(rows, lengths[:, rank], strict=True)]
    checks["alltoall_bytes"] = np.hstack(comm.alltoall_bytes(outgoing)), np.hstack(expected)
    comm.swap(outgoing, incoming := list(map(np.zeros_like, expected)))
    checks["swap"] = np.hstack(incoming), np.hstack(expected)
    ragged = [row[:length] for row, length in zip(rows, lengths[0], strict=True)]
    checks["allgather_bytes"] = np.hstack(comm.allgather_bytes(ragged[rank])), np.hstack(ragged)
    vector, local = rows[rank].astype("f4"), len(comm.node_ranks)
    shares = [slice(n * i**2 // local**2, n * (i + 1) ** 2 // local**2) for i in range(local)]
    intra_node.reduce_in_node(comm, vector, shares)
    intra_node.gather_in_node(comm, vector, shares)
    checks["sum of the node"] = vector, rows[list(comm.node_ranks)].sum(0)
    return [f"{name} of {n}" for name, pair in checks.items() if not np.array_equal(*pair)]
