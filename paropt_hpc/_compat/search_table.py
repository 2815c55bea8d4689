"""The rows of the table that concern search and tuning."""

_TUNING = "_compat.search_tuning"
_PARTS = ("importance", "pruning", "samplers", "table", "tune")
_OPTIMISE = "paropt_hpc.experiments.optimise"
_PLOT_TRIALS = f"{_TUNING}.plot:plot_trials", "paropt_hpc.experiments.plot_evaluations"

OLD: dict[str, str | tuple[str, str]] = {
    "tuning": (
        " ".join(f"{_TUNING}.{part}" for part in _PARTS),
        "run_trials, make_sampler and Pruner of paropt_hpc.metaheuristics",
    ),
    "tuning.importance": (f"{_TUNING}.importance", "paropt_hpc.metaheuristics.importance"),
    "tuning.pruning": (f"{_TUNING}.pruning", "paropt_hpc.metaheuristics.Pruner"),
    "tuning.samplers": (f"{_TUNING}.samplers", "paropt_hpc.metaheuristics.make_sampler"),
    "tuning.table": (f"{_TUNING}.table", "paropt_hpc.metaheuristics.TrialTable"),
    "tuning.trial": (f"{_TUNING}.tune", "paropt_hpc.metaheuristics.Trial"),
    "tuning.tune": (f"{_TUNING}.tune", "paropt_hpc.metaheuristics.run_trials"),
    "experiments.tune_training": (f"experiments.optimise {_TUNING}.training", _OPTIMISE),
    "experiments:tune_training": (f"{_TUNING}.training:tune_training", _OPTIMISE),
    "experiments:TuneConfig": "experiments.optimise:TuneConfig",
    "experiments:plot_search": "experiments:plot_convergence",
    "experiments:plot_trials": _PLOT_TRIALS,
    "experiments.plots:plot_search": "experiments:plot_convergence",
    "experiments.plots:plot_trials": _PLOT_TRIALS,
    "TuneSection.objective": "figure",
    "TuneSection.schedule": (f"{_TUNING}.settings:schedule", "TuneSection.pruner"),
    "SearchConfig.tune": (f"{_TUNING}.settings:tune", "its tables objective, algorithm and run"),
    "metaheuristics.ant_colony": "metaheuristics.algorithms.ant_colony",
    "metaheuristics.tsplib": "metaheuristics.objectives.tsplib",
    "metaheuristics.config:load_function": (
        "_compat.search_objectives:load_function",
        "pkgutil.resolve_name",
    ),
    "Compiled(...)": (
        "_compat.search_objectives:compiled",
        "OMP_NUM_THREADS, and Vectorised(Compiled(function), repeatable=...)",
    ),
    "Compiled.outputs": ("_compat.search_objectives:outputs", "Vectorised(compiled).outputs"),
    "Compiled.constrained": (
        "_compat.search_objectives:constrained",
        "Vectorised(compiled).constrained",
    ),
}
