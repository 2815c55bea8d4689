"""Gossip that tracks the mean gradient, so that any optimizer ends where it would by all-reduce.

No mixing of parameters can do that. Adam's update does not change if one node's loss is multiplied
by 100, but the common optimum does.

- `steps` has the two calls of a step, on the whole vectors of all ranks.
- `tracker` has the rule, on a rank's shard of them, and its messages.
- `weights` has the constants for a graph.
- `monitor` samples the run, and `instability` judges the samples. `sampling` reads them.
- `probe` finds an optimizer that undoes the mixing.
- `spikes` keeps a rank's outliers out of the rule.
- `usage` finds the arrays that no rank uses any more.
- `fallback` is the all-reduce by which an unstable run goes on.
"""
