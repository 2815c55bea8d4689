"""The scheduler of trials, which starts an evaluation whenever ranks become free."""

from paropt_hpc.metaheuristics.trials.scheduler import Manager, Worker, run_trials

__all__ = ["Manager", "Worker", "run_trials"]
