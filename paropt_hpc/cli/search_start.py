"""Starts a search, and loads the training engine only if the objective is a training."""

from collections.abc import Callable
from typing import Any

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics import Moment
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig


def run_search(
    config: SearchConfig,
    comm: Communicator,
    observer: Callable[[Moment, float], object] | None = None,
) -> dict[str, Any]:
    """Run a search, and return its summary; collective."""
    if config.objective.train is None:
        return minimise(config, comm, observer)
    from paropt_hpc.experiments.optimise import optimise

    return optimise(config, comm, observer)
