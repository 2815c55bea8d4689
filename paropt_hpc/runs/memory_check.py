"""Refuses data, models and populations that cannot fit into memory, before they are allocated."""

import functools
import logging
import math
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from paropt_hpc._util import affinity, launcher_env
from paropt_hpc.errors import ConfigError, DataError

_log = logging.getLogger(__name__)


def check_memory(nbytes: float, what: str, remedy: str, ranks: int = 1) -> None:
    """Raise ConfigError unless each of `ranks` processes of this node can have `nbytes`; local.

    The limit is the memory of the node, of the job or container, or ``ulimit -v``.
    """
    limit = process_limit(ranks)
    if nbytes > limit:
        each = f" on each of {ranks} ranks" if ranks > 1 else ""
        raise ConfigError(
            f"{what} needs about {nbytes / 1e9:,.1f} GB of memory{each}, but the limit here is "
            f"{limit / 1e9:,.1f} GB; {remedy}"
        )


def check_memory_of_node(nbytes: float, what: str, remedy: str) -> None:
    """Raise as `check_memory`, and warn if not all ranks of this node can have `nbytes`; local.

    That is no error, since the other ranks may not do the same.
    """
    check_memory(nbytes, what, remedy)
    ranks = max(launcher_env.local_size(os.environ) or 1, *affinity.local_sizes)
    try:
        check_memory(nbytes, what, "if all of them need it, start fewer ranks per node", ranks)
    except ConfigError as error:
        _warn_once(str(error))


@functools.cache  # a search reads its tour several times
def _warn_once(text: str) -> None:
    _log.warning("%s", text)


@contextmanager
def holding(path: object, remedy: str) -> Iterator[None]:
    """Turn a lack of memory into a DataError that names the file which the block reads."""
    try:
        yield
    except MemoryError:
        limit = process_limit() / 1e9
        raise DataError(
            f"{path} needs more memory than the limit here, {limit:,.1f} GB; {remedy}"
        ) from None


def memory_limit() -> int:
    """Return the bytes that the processes of this job or container can have on this node."""
    return int(min(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), _cgroup_limit()))


def process_limit(ranks: int = 1) -> float:
    """Return the bytes that each of `ranks` processes of this node can have."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_AS)
    return min(memory_limit() / ranks, math.inf if allowed == resource.RLIM_INFINITY else allowed)


def _cgroup_limit() -> float:
    """Return the lowest limit of the control groups of this process, as Slurm and Docker set it."""
    limit = math.inf
    for folder in affinity.cgroups("memory"):
        for name in "memory.max", "memory.limit_in_bytes":
            with suppress(OSError, ValueError):  # "max" is no limit
                limit = min(limit, int((folder / name).read_text()))
    return limit
