"""What all means by Top-k share: a residual that can move to other arrays and other ranks.

Only the sum of the residuals over all ranks is owed to the mean, whichever rank keeps them.
"""

import numpy as np

from paropt_hpc.comm.intra_node import reduce_in_node
from paropt_hpc.exchange import reducer
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.kernels.arrays import Array, keep_finite, like, to_host


class TopKBase(reducer.Reducer):
    """A mean with the state of a sparse exchange.

    Attributes
    ----------
    hierarchical : bool or None
        Whether it selects from the sum of each node.
    """

    hierarchical: bool | None
    sending = reducer.Sending("topk")
    has_residual = True

    def widened(
        self, state: reducer.State, old: reducer.Shapes, new: reducer.Shapes
    ) -> reducer.State:
        """See `Reducer`; it is local."""
        saved = without_shares(state)["compressor"]
        if "residual" in saved:
            saved["residual"] = reducer.widened_vector(saved["residual"], old, new)
        return {"compressor": saved}

    def counters(self, state: reducer.State) -> reducer.State:
        """See `Reducer`."""
        saved = state.get("compressor", {})
        return {"compressor": {name: one for name, one in saved.items() if np.isscalar(one)}}

    def resharded(
        self, counters: reducer.State, shapes: reducer.Shapes, job: reducer.SavedJob
    ) -> reducer.State:
        """See `Reducer`."""
        comm = self.comm
        n = reducer.entries_in(shapes)
        total = np.zeros(0, np.float32)
        with comm.raise_on_all_ranks():
            for number in job.inherited:
                total = _with_residual(total, n, job.read(number)[1])
        itemsize = int(comm.gather_scalars(total.size and total.itemsize).max())
        if not itemsize:  # the gradients were sent whole
            return counters
        total = total if total.size else np.zeros(n, f"f{itemsize}")
        total *= job.factor
        if not self.hierarchical or len(comm.node_ranks) == 1:
            return {"compressor": counters["compressor"] | {"residual": total}}
        # Only the node's sum counts, so its ranks need not hold a whole vector each.
        shares = ranges_of(n, len(comm.node_ranks))
        reduce_in_node(comm, total, shares)
        share = shares[comm.node_ranks.index(comm.rank)]
        kept = {"residual": total[share].copy(), "start": share.start, "entries": n}
        return counters | {"share": kept}


def _with_residual(total: Array, n: int, state: reducer.State) -> Array:
    holder = state.get("share") or state["compressor"]
    if len(residual := np.asarray(holder.get("residual", ()))):
        total = total if total.size else np.zeros(n, residual.dtype)
        total[holder.get("start", 0) :][: residual.size] += residual
    return total


def without_shares(state: reducer.State) -> reducer.State:
    """Return the state of a sparse exchange with whole vectors, which are 0 outside the share.

    Scales are left out, since the next gradient gives new ones.
    """
    if "share" not in state:
        return {name: one for name, one in state.items() if name != "scales"}
    share, compressor = state["share"], dict(state["compressor"])
    for name in share.keys() & {"residual", "velocity"}:
        own = to_host(share[name])
        whole = np.zeros(int(share["entries"]), own.dtype)
        whole[int(share["start"]) :][: own.size] = own
        compressor[name] = like(whole, share[name])
    return {"compressor": compressor}


def for_resharding(states: list[reducer.State]) -> list[reducer.State]:
    """Return the arguments of `Strategy.reshard` with vectors that can be added up."""

    def widened(state: reducer.State) -> reducer.State:
        strategy = state.get("strategy", {})  # a checkpoint leaves out what is empty
        if "exchange" not in strategy:
            return state
        return state | {"strategy": strategy | {"exchange": without_shares(strategy["exchange"])}}

    return list(map(widened, states))


def drop_nonfinite(residual: Array) -> None:
    """Clear such entries. Those that were sent have reached all ranks; the rest would come late."""
    keep_finite(residual)
