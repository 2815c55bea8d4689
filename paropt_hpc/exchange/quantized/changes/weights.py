"""Lets the reference vectors follow a `samples` that changes from call to call.

A source arrives multiplied by its rank's weight, so a new weight would look like a change of the
whole array. The ranks therefore tell each other their weights, and rescale the reference vectors.
That takes a short all-reduce, which they give up for as long as no weight has ever changed.
"""

from dataclasses import dataclass, field

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.exchange.nodes.layout import Nodes


@dataclass
class Weights:
    """What a rank knows of the weights. JSON can store it."""

    last: float | None = None  # of this rank
    has_changed: bool = False  # likewise
    are_shared: bool = False  # whether the steps tell them; equal on all ranks
    of_copies: list[float] = field(default_factory=list)  # for each peer; 0 if it is unknown

    def note(self, weight: float) -> None:
        """Learn this rank's weight in a step."""
        self.has_changed |= self.last not in (None, weight)
        self.last = weight

    def factors(self, comm: Communicator, nodes: Nodes, peers: list[int]) -> list[float]:
        """Return what gives the references of these ranks the weights of their nodes; collective."""
        leaders = sorted(set(nodes.leaders))
        own = np.zeros(nodes.count)
        own[leaders.index(nodes.leaders[nodes.rank])] = self.last
        by_leader = dict(zip(leaders, comm.allreduce(own).tolist(), strict=True))
        now = [by_leader[nodes.leaders[rank]] for rank in peers]
        pairs = list(zip(now, self.of_copies or now, strict=True))
        # A node without samples sends zeros, which leave its reference vector as it is.
        self.of_copies = [new or old for new, old in pairs]
        return [new / old if new and old else 1.0 for new, old in pairs]
