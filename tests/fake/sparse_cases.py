"""The native sparse all-reduce beside its reference."""

import numpy as np

from paropt_hpc.exchange import SumMemory, sparse_allreduce
from paropt_hpc.exchange.sparse_sum import python_allreduce
from paropt_hpc.kernels import message, quantize


def drawn(seed, n, k, kind="float32"):
    """Return a message of k entries, which cluster at the start."""
    random = np.random.default_rng(seed)
    indices = np.sort(np.argsort(random.random(n) * np.linspace(1, 5, n))[:k])
    values = random.standard_normal(k, "float64" if kind == "float64" else "float32")
    plain = kind in ("float32", "float64")
    return message.encode(indices, values if plain else quantize.encode(values, kind), n)


def sparse_faults(comm, n, most, kind, schemes=("allgather", "split", "reselect", "dense")):
    """Compare results, dropped entries and memories bitwise, in two calls of each scheme."""
    faults = []
    for scheme in schemes:
        memories = SumMemory(), SumMemory()
        for step, (op, keep) in enumerate([("sum", None), ("mean", most // 3)]):
            k = [most, most // 7, 0][(comm.rank + 1) * step % 3]
            own = drawn([comm.rank, step], n, k, kind)
            dense = np.full((2, n), np.nan, message.header(own).dtype)
            arguments = python_allreduce.Arguments(own, dense[1], scheme, op, keep, 1)
            results = (
                sparse_allreduce(comm, own, dense[0], scheme, op=op, keep=keep, memory=memories[0]),
                python_allreduce.run(comm, arguments, memories[1]),
            )
            native, reference = (
                [np.asarray(part).tobytes() for part in (sums, *result, one.bounds, one.union)]
                for sums, result, one in zip(dense, results, memories, strict=True)
            )
            if native != reference:
                faults.append(f"{scheme}, {op} of {most} in {n} {kind}")
    return faults
