"""Where a docstring points to a private name, the reference gives the fact instead."""

from paropt_hpc.comm.core.buffers import DTYPES

FACTS = {
    "those of `paropt_hpc.comm.core.buffers.as_numbers`": ", ".join(map(str, DTYPES)),
    "See `paropt_hpc.comm.core.native.select`": (
        "C++ or the Python reference. By default `PAROPT_BACKEND`, else C++ if it was built"
    ),
    "`paropt_hpc.comm.gpu.aware_mpi`": "[GPUs](../gpu.md#between-gpus)",
    ", see `paropt_hpc.exchange.sparse_sum.ranges.choose_scheme`": "",
    "See `paropt_hpc.exchange.sparse_sum.schemes` for the others": (
        'With `"allgather"` every rank adds all messages, and with `"split"` one range of indices. '
        '`"reselect"` splits too, but keeps only the largest sums'
    ),
}


def explained(line: str) -> str:
    """Return a line of Markdown without such pointers."""
    for pointer, fact in FACTS.items():
        line = line.replace(pointer, fact)
    return line
