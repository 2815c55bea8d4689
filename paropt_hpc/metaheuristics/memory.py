"""Refuses sizes that cannot fit into memory, before anything is allocated."""

import os
import resource

from paropt_hpc.errors import ConfigError

__all__ = ["check_memory"]


def check_memory(nbytes: int, setting: str, remedy: str) -> None:
    """Check that this process can have `nbytes`, which `setting` asks for.

    Linux grants larger requests, and kills the process when it fills them.

    Raises
    ------
    ConfigError
        If they exceed the node's memory or the limit of ``ulimit -v``.
    """
    limit = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    allowed, _ = resource.getrlimit(resource.RLIMIT_AS)
    if allowed != resource.RLIM_INFINITY:
        limit = min(limit, allowed)
    if nbytes > limit:
        raise ConfigError(
            f"{setting} needs about {-(-nbytes // 10**9):,} GB of memory, but the limit here is "
            f"{limit / 1e9:,.1f} GB; {remedy}"
        )
