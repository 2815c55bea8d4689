"""Tells the user of a method by ranks what `hierarchical` would save."""

import logging

from paropt_hpc.comm import Communicator


class _Given(set[str]):
    """The subjects on which a communicator has logged a warning."""


def needs_hint(comm: Communicator, hierarchical: bool | None) -> bool:
    """Return whether this is rank 0 on several nodes of several ranks, with the option unset."""
    return hierarchical is None and comm.rank == 0 and 1 < comm.shape.nodes < comm.size


def is_new(comm: Communicator, subject: str) -> bool:
    """Return True in the first call for this subject and communicator."""
    is_first = subject not in (given := comm.transport.cached(_Given))
    given.add(subject)
    return is_first


def log_hint(comm: Communicator, method: str, table: str, by_ranks: float, by_nodes: float) -> None:
    """Log, once for each method, the bytes that leave a node in a step."""
    if is_new(comm, method):
        logging.getLogger(__name__).warning(
            "paropt: %s treats each of %d ranks as a node, so the link of a node carries about "
            "%.3g MB per step; with hierarchical=True it would carry %.3g MB; set the option "
            "(%s.hierarchical in paropt train) to true or false to silence this",
            *(method, comm.size, by_ranks / 1e6, by_nodes / 1e6, table),
        )
