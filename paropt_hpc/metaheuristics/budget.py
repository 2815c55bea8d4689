"""The limits at which a search ends."""

from dataclasses import asdict, dataclass

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError


@whole_numbers
@dataclass(frozen=True)
class Budget:
    """Limits of a search, which ends at the first one reached. At least one must be given.

    Parameters
    ----------
    evaluations : int, optional
        Total over all islands. Each gets an equal share, and completes its last generation.
    generations : int, optional
        Per island.
    target : float, optional
        End when a feasible point has this value or a smaller one.
    seconds : float, optional
        Wall time of this run. With this limit results depend on the speed of the ranks.
    """

    evaluations: int | None = None
    generations: int | None = None
    target: float | None = None
    seconds: float | None = None

    def __post_init__(self) -> None:
        given = {name: value for name, value in asdict(self).items() if value is not None}
        if not given:
            raise ConfigError(f"a budget needs one of {', '.join(asdict(self))}")
        for name, value in given.items():
            if name != "target" and not value > 0:
                raise ConfigError(f"{name} of a budget must be above 0, got {value}")
        if self.target is not None and np.isnan(self.target):
            raise ConfigError("target of a budget must be a number, got NaN")
