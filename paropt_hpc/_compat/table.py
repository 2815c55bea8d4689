"""Every old module path, name, member and argument, with what stands for it today.

Paths are relative to ``paropt_hpc``. A target in ``_compat`` is a pair: the second half names
today's way for the warning.

=================  ===============================================================================
``a.module``       the modules that have its names now, separated by spaces
``a.module:name``  ``module:name``
``Class.member``   its new name, or an adapter: a function of ``self``, or a property
``function(old)``  the new name of the argument
``function(...)``  an adapter, which gets today's function and then the arguments of the call
=================  ===============================================================================
"""

from paropt_hpc._compat import search_table

OLD: dict[str, str | tuple[str, str]] = {
    **search_table.OLD,
    "runs.settings": "settings",
    "train:Dense": "train:Linear",
}
