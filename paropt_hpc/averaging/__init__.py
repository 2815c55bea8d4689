"""`Averager`: the exchanges and gossip, for the arrays of a user's own loop."""

from paropt_hpc.averaging.averager import Averager

__all__ = ["Averager"]
