"""Rendezvous over MPI: torch gets rank, size and store without ``MASTER_ADDR``."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any
from urllib.parse import parse_qsl, urlparse

import torch.distributed as dist

from paropt_hpc import comm
from paropt_hpc._util import launcher_env
from paropt_hpc.errors import MPIMismatchError, MPINotFoundError
from paropt_hpc.torch import private_api
from paropt_hpc.torch.backend import launcher, timeouts
from paropt_hpc.torch.backend.abort import end_all_after_exceptions

_NO_MPI = (MPINotFoundError, MPIMismatchError)


@functools.cache
def job() -> comm.Communicator:
    """Return the communicator of all ranks that the launcher has started; starts MPI.

    The first call is collective. Later calls return the same communicator.
    """
    return comm.world()


def wait_for_all_ranks(timeout: timedelta) -> comm.Communicator:
    """Return `job()`; end this process, and with it the job, if a rank does not start MPI in time.

    No Python code runs while MPI starts, and no rank knows which others have arrived.
    """
    if job.cache_info().currsize:
        return job()
    with timeouts.deadline(timeouts.seconds(timeout)), contextlib.ExitStack() as stack:
        if "mpi4py.MPI" not in sys.modules and launcher_env.least_size(os.environ)[0] > 1:
            rank = launcher_env.rank(os.environ) or 0
            missing = f"rank {rank} is starting MPI; missing: the ranks that do not say so"
            stack.enter_context(timeouts.reminder(missing))
        return job()


def by_launcher(
    url: str,
    by_address: Callable[..., Iterator[tuple[dist.Store, int, int]]],
    timeout: timedelta = dist.constants.default_pg_timeout,
    **options: Any,
) -> Iterator[tuple[dist.Store, int, int]]:
    """Handle ``env://`` if ``MASTER_ADDR`` is not set; collective over all ranks.

    The `url` has rank and world_size if the script passes them. `by_address` is torch's handler.
    """
    query = dict(parse_qsl(urlparse(url).query))
    backend = private_api.requested_backend()
    asked = query.get("world_size", os.environ.get("WORLD_SIZE"))
    if asked == "1":
        yield dist.HashStore(), 0, 1
        return
    ranks = None
    with contextlib.suppress(*(() if "paropt" in backend else _NO_MPI)):
        ranks = wait_for_all_ranks(timeout)
    if ranks is None or ("paropt" not in backend and asked not in (None, str(ranks.size))):
        yield from by_address(url, timeout=timeout, **options)  # torch's error names the variable
        return
    rank = int(query.get("rank", os.environ.get("RANK", ranks.rank)))
    size = int(asked or ranks.size)
    if size == 1 or size != ranks.size:  # the backend refuses the latter, with the remedy
        yield dist.HashStore(), rank, size
        return
    for name, value in launcher.variables(rank, size, ranks.node_rank, ranks.node_size).items():
        os.environ.setdefault(name, value)  # PMIx and PALS do not tell them all
    end_all_after_exceptions()  # this rank would wait for the others at the end of MPI
    ranks.timeout = timeouts.seconds(timeout)
    connect = _connector(ranks, ranks.rank, timeout)
    if backend == "paropt":
        _alive.clear()  # all ranks have destroyed their earlier groups
        yield LazyStore(connect), rank, size
        return
    store = connect()  # threads of NCCL use it, which should not need Python's lock
    ranks.barrier()  # rank 0 must not end before all are connected
    yield store, rank, size


def _connector(ranks: comm.Communicator, rank: int, timeout: timedelta) -> Callable[[], dist.Store]:
    """Open torch's store on rank 0, and return the function that connects to it."""
    server = None
    if rank == 0:
        server = dist.TCPStore("localhost", 0, None, True, timeout, wait_for_workers=False)
    host = "localhost" if ranks.node_size == ranks.size else socket.gethostname()
    addresses = ranks.gather_texts(f"{host}:{server.port}" if server else "")
    host, _, port = next(filter(None, addresses)).partition(":")

    def connect() -> dist.Store:
        return server or dist.TCPStore(
            host, int(port), None, False, timeout, wait_for_workers=False
        )

    return connect


_alive: list[LazyStore] = []
"""Keeps the stores alive: torch holds only their C++ part."""


class LazyStore(dist.Store):
    """A store that connects at its first use.

    Only other backends use it. So the ranks of a large job do not all connect to rank 0 at once.
    """

    def __init__(self, connect: Callable[[], dist.Store]) -> None:
        super().__init__()
        self._connect = connect
        self._timeout: timedelta | None = None
        _alive.append(self)

    @functools.cached_property
    def _store(self) -> dist.Store:
        store = self._connect()
        if self._timeout is not None:
            store.set_timeout(self._timeout)
        return store

    def set_timeout(self, timeout: timedelta) -> None:
        """Set how long a request may wait; local."""
        self._timeout = timeout
        if "_store" in self.__dict__:
            self._store.set_timeout(timeout)


def _forward(name: str) -> Callable[..., Any]:
    def method(self: LazyStore, *arguments: Any) -> Any:
        return getattr(self._store, name)(*arguments)

    method.__name__ = name
    method.__doc__ = f"See torch's `Store.{name}`."
    return method


# The methods of torch's Store.
for _name in (
    *("add", "append", "check", "clone", "compare_set", "delete_key", "get", "has_extended_api"),
    *("list_keys", "multi_get", "multi_set", "num_keys", "queue_len", "queue_pop", "queue_push"),
    *("set", "wait"),
):
    setattr(LazyStore, _name, _forward(_name))
# C++ calls two of them by these names.
LazyStore.deleteKey, LazyStore.getNumKeys = LazyStore.delete_key, LazyStore.num_keys
