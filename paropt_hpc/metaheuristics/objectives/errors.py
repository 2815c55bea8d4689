"""Failures of an evaluation that need more than a failed result: a missing output, a fatal one.

One such output does not tell a wrong name from a solver that has given up at its point. So a
calibration ends only after a whole batch of them, and only if no point has had a value.
"""

from collections.abc import Sequence

from paropt_hpc.errors import EvaluationError

FIRST_BATCH = 20  # outputs; a generation or a batch of starting points is completed


class MissingOutput(RuntimeError):
    """A program has succeeded, but has left no such file, column or label as the settings name."""


def is_missing_output(cause: str) -> bool:
    """Return whether the recorded cause of a failure is a `MissingOutput`."""
    return cause.startswith(f"{MissingOutput.__name__}:")


def wrong_names(causes: Sequence[str]) -> EvaluationError:
    """Return the error that ends a calibration after failures with these causes."""
    return EvaluationError(
        f"none of the first {len(causes)} outputs could be read: {causes[0].partition(': ')[2]}; "
        "correct the names in [measured], or, if the program has only failed at these points, set "
        "algorithm.start to a better one or run.max_failures to try longer"
    )


class Fatal(RuntimeError):
    """No further evaluation can have a right value."""
