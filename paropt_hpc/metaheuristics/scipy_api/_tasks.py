"""What travels to a worker of `minimize` and back, beside a row and its results."""

from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Results
from paropt_hpc.metaheuristics.objectives.numbering import Number, numbered
from paropt_hpc.metaheuristics.scipy_api.scipy_constraints import SciPyConstraints
from paropt_hpc.metaheuristics.space import Rows


class _NumberedRow(np.ndarray[Any, np.dtype[np.float64]]):
    """Still an array, since a user's `map` may treat its items as such."""

    number: Number = (), 0

    def __reduce_ex__(self, protocol: Any) -> Any:
        return with_number, (np.asarray(self), self.number)


class Answer(Results):
    """The results of one row, with the `SciPyConstraints.sizes` that its worker has seen."""

    sizes: list[int]


def with_number(row: Rows, number: Number) -> Rows:
    """Return a row, shape (1, d), that carries the number for `evaluation_name`."""
    task = row.view(_NumberedRow)
    task.number = number
    return task


def answer_to(objective: Objective, constraints: SciPyConstraints, row: Rows) -> Answer:
    """Evaluate a row in a worker."""
    with numbered(*getattr(row, "number", _NumberedRow.number)):
        answer = Answer(*objective(np.asarray(row)))
    answer.sizes = constraints.sizes
    return answer
