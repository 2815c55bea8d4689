"""Divides the cores of a node among its ranks, before BLAS and MPI read the environment."""

from collections.abc import MutableMapping

from paropt_hpc._util.affinity import BLAS_TIMEOUT, cores_per_rank

# MPICH: a rank that waits yields its core instead of spinning.
_YIELD = {"MPIR_CVAR_POLLS_BEFORE_YIELD": "1", "MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}


def share_cores(environ: MutableMapping[str, str]) -> None:
    """Give each rank its share of the node's cores; variables that are already set are kept.

    Otherwise every rank would start one thread per core, and ranks that share a node would be many
    times slower. If there are more ranks than cores, a rank that waits yields its core.
    """
    cores = cores_per_rank(environ=environ)
    if not cores:
        for variable, value in _YIELD.items():
            environ.setdefault(variable, value)
    environ.setdefault("OMP_NUM_THREADS", str(max(1, cores)))
    environ.setdefault(*BLAS_TIMEOUT)
