"""``compress_gradients`` and ``use_periodic_sync`` in the training loops of other packages.

For `PeriodicSync` the framework keeps its DDP, but over the ranks of one node. ``transformers``,
``accelerate`` and ``lightning`` report its steps, evaluations and checkpoints to ``sync_driver``.
"""
