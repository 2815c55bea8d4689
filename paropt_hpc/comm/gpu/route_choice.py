"""Chooses the route of device memory: NCCL if asked for, else CUDA-aware MPI, else pinned buffers.

The two routes on MPI send the same messages as arrays of the host do, so ranks may mix them.
"""

import logging
import os
from functools import cache
from typing import Any

from paropt_hpc.comm.core.collective_base import Transport
from paropt_hpc.comm.gpu.aware_mpi import through_mpi
from paropt_hpc.comm.gpu.nccl import VARIABLE, Nccl
from paropt_hpc.comm.gpu.nccl_communicators import gpu_name, without_garbage_collection
from paropt_hpc.comm.gpu.routes import AwareMpi, Pinned, Route
from paropt_hpc.errors import ConfigError, on_every_rank
from paropt_hpc.kernels import device


class Routes:
    """The routes of one communicator, each made at its first use."""

    agreed: Route | None = None  # by all ranks
    local: Route | None = None  # this rank's own choice
    library: Nccl | None = None  # for ``algorithm="nccl"``

    @property
    def pinned_bytes(self) -> int:
        """Bytes of pinned memory."""
        return sum(route.pinned_bytes for route in (self.agreed, self.local) if route)

    @without_garbage_collection()
    def close(self, *, collective: bool = False) -> None:
        """Free connections and buffers; see `Route.close`."""
        for route in filter(None, (self.agreed, self.library)):
            route.close(collective=collective)
        self.agreed = self.local = self.library = None


def nccl_mode() -> str:
    """Return "1" or "allreduce" as PAROPT_NCCL says, else nothing; raise ConfigError for others."""
    asked = os.environ.get(VARIABLE, "")
    if asked not in ("", "0", "1", "allreduce"):
        raise ConfigError(f"{VARIABLE} must be 0 or 1, or allreduce, got {asked!r}; or unset it")
    return "" if asked == "0" else asked


def connect(transport: Transport, near: Any) -> Route:
    """Return the route of all ranks, for the GPU of the array `near`; the first call is collective.

    All ranks raise ConfigError if a variable is invalid, or NCCL is asked for and cannot be used.
    """
    if transport.size == 1:
        return Pinned(transport)
    routes = transport.cached(Routes)
    if routes.agreed is None:
        with transport.guard:
            routes.agreed = _agree(transport, device.number_of(device.view(near)))
    return routes.agreed


def agreed_route(transport: Transport, near: Any) -> Route | None:
    """As `connect`, for calls in which other ranks may have host arrays, and would not answer.

    Returns None unless the ranks are connected already, or NCCL is asked for.
    """
    route = transport.cached(Routes).agreed
    return connect(transport, near) if route is None and nccl_mode() else route


def local_route(transport: Transport) -> Route:
    """Return a route on MPI, without asking the other ranks."""
    routes = transport.cached(Routes)
    if routes.local is None:
        routes.local = _on_mpi(transport, aware=through_mpi())
        if routes.local.is_staged and max(transport.shape.nodes, device.count()) > 1:
            _mention_nccl(transport)
    return routes.local


def _agree(transport: Transport, number: int) -> Route:
    try:
        own = "", nccl_mode(), through_mpi(), gpu_name(number)
    except ConfigError as error:
        own = str(error), "", False, ("", "")
    transport.entries.barrier()
    faults, nccl, aware, gpus = zip(*transport.mpi.allgather(own), strict=True)
    if any(faults):
        raise on_every_rank(ConfigError(max(faults)))
    if len(set(nccl)) > 1:
        mode = max(nccl)
        other = next(rank for rank, one in enumerate(nccl) if one != mode)
        raise on_every_rank(
            ConfigError(
                f"{VARIABLE} must be the same on all ranks, but it is {mode} on rank "
                f"{nccl.index(mode)} and not on rank {other}; let the launcher export it"
            )
        )
    if nccl[0] and transport.options.link is None:
        connected = Nccl(transport, number, f"{VARIABLE}={nccl[0]}")
        connected.reduces = nccl[0] == "allreduce"
        connected.allow_node_communicator()
        return connected
    if nccl[0] and transport.rank == 0:
        _log_emulated_link()
    route = _on_mpi(transport, aware=all(aware))
    if route.is_staged and len(set(gpus)) > 1:
        _mention_nccl(transport)
    return route


def _on_mpi(transport: Transport, *, aware: bool) -> Route:
    # An emulated link has the timing of the collectives on the host.
    return AwareMpi(transport) if aware and transport.options.link is None else Pinned(transport)


def _mention_nccl(transport: Transport) -> None:
    from mpi4py import MPI

    if MPI.COMM_WORLD.rank == 0 and not (os.environ.get(VARIABLE) or transport.options.link):
        _log_once()


@cache
def _log_emulated_link() -> None:
    logging.getLogger(__name__).warning(
        "paropt: PAROPT_NCCL has no effect on an emulated link, where the GPUs exchange their data "
        "through pinned buffers on the host; unset PAROPT_LINK to use NCCL"
    )


@cache
def _log_once() -> None:
    logging.getLogger(__name__).warning(
        "paropt: the GPUs exchange their data through the host, without a CUDA-aware MPI; with a "
        "GPU for every rank, set PAROPT_NCCL=allreduce, with which NCCL can use all network "
        "adapters, or PAROPT_NCCL=1 for reproducible bits (try it with `paropt selftest` first); "
        "PAROPT_NCCL=0 silences this"
    )
