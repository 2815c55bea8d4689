"""Says that an option which the user has passed has no effect, and what would give it one."""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from paropt_hpc.comm import Communicator
from paropt_hpc.compress.whole import MIN_ENTRIES
from paropt_hpc.exchange.reducer import ONE_NODE

SAVES_NOTHING = "the arrays are so short that compression would save nothing"
_REMEDIES = {
    ONE_NODE: "pass hierarchical=False to treat each rank as a node, or run on several nodes",
    SAVES_NOTHING: "join short arrays into longer ones, or leave it out",
}
_FOR_FEW_ENTRIES = f"try it on at least {MIN_ENTRIES:,} entries, or leave it out"
_said: set[tuple[str, str]] = set()  # options and remedies; a reason may name a number of entries


@contextmanager
def silenced(logger: str = __name__) -> Iterator[None]:
    """Keep the lines of a logger from a benchmark, whose options the user has not passed."""
    log = logging.getLogger(logger)
    was_disabled, log.disabled = log.disabled, True
    try:
        yield
    finally:
        log.disabled = was_disabled


def note_idle(comm: Communicator, options: Iterable[str], reason: str) -> None:
    """Log a line for each option on rank 0 of several, once in a process; local.

    `reason` is `ONE_NODE`, `SAVES_NOTHING`, one of `why_whole`, or empty if the options act.
    """
    if not reason or comm.size == 1 or comm.rank != 0:
        return
    remedy = _REMEDIES.get(reason, _FOR_FEW_ENTRIES)
    for option in options:
        if (option, remedy) not in _said:
            _said.add((option, remedy))
            text = "paropt: %s has no effect, because %s; %s"
            logging.getLogger(__name__).warning(text, option, reason, remedy)
