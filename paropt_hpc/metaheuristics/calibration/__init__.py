"""Least squares for a program whose output is compared with measurements, or for residuals.

The interpolation error is estimated from the curvature of the output. If it reaches half of the
scatter, or moves a parameter by half of its standard error, the errors are widened by that shift.
The parts of a job array fit nothing; resume the run as a single search after they have ended.

A fit that has not converged has one of these reasons:

- ``evaluations``, ``seconds``: the budget ran out before a minimum was found and confirmed.
- ``failures``: the program fails in the descent direction.
- ``no progress``: the gradient is nonzero but no step reduces the misfit, as at a discontinuity.

``simulated.jsonl`` has the simulated values of each evaluation of least squares, from which
``--resume`` continues. In a file of measurements, rows without a value are skipped. By default,
``x`` is the first column that does not merely number the rows.

An evaluation also fails if its output lacks a file, column or label. If that happens at most
points, give a working ``algorithm.start``, or set ``run.max_failures``, so that the search does not
give up early.
"""
