"""`minimize` with `group`: the first ranks of the groups search, and all ranks evaluate."""

import sys
import zlib
from collections.abc import Callable
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path
from typing import Any, TypeVar, cast

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.comm.network.node_layout import ranks_text
from paropt_hpc.errors import ConfigError, is_on_every_rank
from paropt_hpc.metaheuristics.failing_ranks import GROUPS
from paropt_hpc.metaheuristics.history.running_points import NotedCalls
from paropt_hpc.metaheuristics.scipy_api.group_calls import GroupCalls
from paropt_hpc.metaheuristics.scipy_api.sigterm import handling_sigterm
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction

_T = TypeVar("_T")
_REMEDY = "give each rank its part of one split of comm, such as comm.Split(comm.rank // 8)"


def members_of(group: Any, comm: Communicator, workers: Any, time_limit: Any) -> list[int]:
    """Return the ranks that a group's members have in `comm`, or refuse the arguments; local."""
    if workers != 1:
        raise ConfigError(
            f"workers cannot join the collectives of a group, got workers={workers!r} with group; "
            "remove it, and start more groups instead"
        )
    if time_limit is not None:
        raise ConfigError(
            f"time_limit would leave the other ranks of a group waiting, got {time_limit!r} with "
            "group; remove it, and limit the solver's iterations or set PAROPT_TIMEOUT"
        )
    mpi = sys.modules.get("mpi4py.MPI")
    if not (
        isinstance(group, Communicator) or (mpi and isinstance(group, mpi.Intracomm) and group)
    ):
        raise ConfigError(
            f"group must be an intra-communicator that is not null, got {group!r}; {_REMEDY}"
        )
    if group.size == 1:
        return [comm.rank]
    members = _translated(group, comm) if group.size <= comm.size else []
    if not members or min(members) < 0:
        raise ConfigError(
            f"the groups must partition comm, but group has ranks outside of it; {_REMEDY}"
        )
    return members


def _translated(group: Any, comm: Communicator) -> list[int]:
    """Return ranks in `comm`, or negative numbers; a collective could hang if groups overlap."""
    part = (group.transport.mpi if isinstance(group, Communicator) else group).Get_group()
    whole = comm.transport.mpi.Get_group()
    try:
        return list(part.Translate_ranks(range(part.size), whole))
    finally:
        part.Free()
        whole.Free()


def _check_partition(members: list[int], comm: Communicator) -> None:
    checksums = comm.gather_scalars(zlib.crc32(repr(members).encode()))
    with comm.raise_on_all_ranks():
        if others := [rank for rank in members if checksums[rank] != checksums[comm.rank]]:
            raise ConfigError(
                "the groups must partition comm, but this group has the ranks "
                f"{ranks_text(tuple(sorted(members)))}, of which rank {others[0]} has passed "
                f"another group; {_REMEDY}"
            )


def search_in_groups(
    search: Callable[[Communicator], _T],
    function: UserFunction,
    members: list[int],
    comm: Communicator,
    *,
    folder: Path | None,
) -> _T:
    """Call `search` with the groups' leaders; all ranks get its result or error. Collective."""
    _check_partition(members, comm)
    group = comm.split(members[0], members.index(comm.rank))
    leaders = comm.split(int(group.rank > 0), min(members))
    calls = GroupCalls(group, function, comm.rank)

    def lead() -> _T:
        with ExitStack() as held:
            if folder:
                call = function.call_in_group or function.call_here
                noted = NotedCalls(call, function.point_text, folder, members)
                function.call_in_group = held.enter_context(closing(noted))
            held.callback(GROUPS.reset, GROUPS.set(gather_json(leaders, members)))
            return search(leaders)

    with ExitStack() as communicators:
        communicators.callback(group.release)
        communicators.callback(leaders.release)
        try:
            if group.rank == 0:
                return calls.lead(lead)
            with nullcontext() if folder else handling_sigterm(lambda: None):
                return cast("_T", calls.follow())
        except BaseException as error:
            if not is_on_every_rank(error):  # other ranks may still use them
                communicators.pop_all()
            raise
