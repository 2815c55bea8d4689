"""The state of `PeriodicSync`: a *record* for each rank, and the two ways in which it is stored.

``record`` collects and restores it, with ``model``, ``optimizers`` and ``outer``. ``folder`` writes
it for ``save``, with ``sharing`` and ``files``. ``layout`` arranges it for ``state_dict``, and has
the format and its migration; ``distributed`` reads a folder of such states.
``fitness`` decides whether a state may be saved.
"""
