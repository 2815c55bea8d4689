"""The state of `PeriodicSync`: a *record* for each rank, and the two ways in which it is stored.

``record`` collects and restores it, with ``model`` and ``optimizers``.
``folder`` writes it for ``save``, with ``deduplication`` and ``files``. ``layout`` arranges it for
``state_dict``, and has the format and its migration; ``dcp_reader`` reads a folder of such states.
``validation`` decides whether a state may be saved.
"""
