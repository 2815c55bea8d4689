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
    # Search
    "metaheuristics.evaluation": "metaheuristics.objectives.evaluation",
    "metaheuristics.compiled": "metaheuristics.objectives.compiled",
    "metaheuristics.functions": "metaheuristics.objectives.functions",
    "metaheuristics.isolated": "metaheuristics.objectives.isolated",
    "metaheuristics.program": "metaheuristics.objectives.program",
    "metaheuristics.placement": "metaheuristics.objectives.placement",
    "metaheuristics.algorithm": "metaheuristics.algorithms.algorithm",
    "metaheuristics.constraints": "metaheuristics.algorithms.constraints",
    "metaheuristics.annealing": "metaheuristics.algorithms.annealing",
    "metaheuristics.cma_es": "metaheuristics.algorithms.cma_es",
    "metaheuristics.differential_evolution": "metaheuristics.algorithms.differential_evolution",
    "metaheuristics.success_history": "metaheuristics.algorithms.success_history",
    "metaheuristics.genetic": "metaheuristics.algorithms.genetic",
    "metaheuristics.nsga2": "metaheuristics.algorithms.nsga2",
    "metaheuristics.particle_swarm": "metaheuristics.algorithms.particle_swarm",
    "metaheuristics.permutations": "metaheuristics.algorithms.permutations",
    "metaheuristics.sampler": "metaheuristics.samplers.sampler",
    "metaheuristics.catcma": "metaheuristics.samplers.catcma",
    "metaheuristics.optuna_samplers": "metaheuristics.samplers.optuna_samplers",
    "metaheuristics.refining": "metaheuristics.samplers.refining",
    "metaheuristics.sequences": "metaheuristics.samplers.sequences",
    "metaheuristics.steady_state": "metaheuristics.samplers.steady_state",
    "metaheuristics.search": "metaheuristics.islands.search",
    "metaheuristics.island": "metaheuristics.islands.island",
    "metaheuristics.migration": "metaheuristics.islands.migration",
    "metaheuristics.asynchronous": "metaheuristics.islands.asynchronous",
    "metaheuristics.evaluators": "metaheuristics.islands.evaluators",
    "metaheuristics.manager": "metaheuristics.islands.manager",
    "metaheuristics.trial": "metaheuristics.trials.trial",
    "metaheuristics.trial_threads": "metaheuristics.trials.threads",
    **search_table.OLD,
    "runs.settings": "settings",
    "train:Dense": "train:Linear",
}
