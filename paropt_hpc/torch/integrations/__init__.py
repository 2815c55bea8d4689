"""`PeriodicSync` in other people's training loops: ``use_periodic_sync`` of each framework.

The framework keeps its DDP, but over the ranks of one node. ``transformers``, ``accelerate`` and
``lightning`` report its steps, evaluations and checkpoints to a ``driver``.
"""
