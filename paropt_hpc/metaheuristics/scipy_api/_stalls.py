"""Explains a search that stands still, since its function waits in a collective.

The ranks call the function unequally often, so one of its collectives finds no partner.
"""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import CollectiveTimeout
from paropt_hpc.metaheuristics.checks.ranks import may_communicate
from paropt_hpc.metaheuristics.scipy_api._wording import ALONE, IN_GROUPS
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction

_log = logging.getLogger(__name__)
_REMEDY = f"f must call no collective, since {ALONE}; {IN_GROUPS}"
_OF_GROUPS = "with group, a rank in this message stands for the group of that number"
_INTERVAL = 5.0  # seconds between two looks at the count of calls
_FIRST_CALL = 60.0  # seconds that are not unusual while no call has returned
_TIMES = 30  # multiple of the mean call that is unusual


@contextmanager
def explaining_stalls(
    function: UserFunction, comm: Communicator, *, forks: bool, has_groups: bool
) -> Iterator[None]:
    """Name the remedy in a timeout, and before it in a warning unless the process `forks`."""
    ended = threading.Event()
    # One warning is enough, and the last rank gets a row of even the smallest generation.
    if (
        0 < comm.rank == comm.size - 1
        and not (forks or has_groups)
        and may_communicate(function.sources)
    ):
        threading.Thread(target=_warn_of_stall, args=(function, ended), daemon=True).start()
    try:
        yield
    except CollectiveTimeout as error:
        error.args = (f"{error}; {_OF_GROUPS}" if has_groups else f"{error}; also, {_REMEDY}",)
        raise
    finally:
        ended.set()


def _warn_of_stall(function: UserFunction, ended: threading.Event) -> None:
    seen, waited = 0, 0.0
    while not ended.wait(_INTERVAL):
        calls = function.calls
        progress = calls + function.constraints.calls
        seen, waited = progress, waited + _INTERVAL if progress == seen else 0.0
        if waited > (_TIMES * function.seconds / calls if calls else _FIRST_CALL):
            _log.warning(
                "no call of f has returned on the last rank for %g s, and f can reach a "
                "communicator; if it is not just slow: %s", waited, _REMEDY,
            )  # fmt: skip
            return
