"""The state of `PeriodicSync`: a *record* for each rank, and the two ways in which it is stored.

``record`` collects and restores it, with ``model``, ``optimizers`` and ``outer``. ``folder`` writes
it for ``save``; ``layout`` arranges it for ``state_dict``, and has the format and its migration.
``fitness`` decides whether a state may be saved.
"""
