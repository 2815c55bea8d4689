"""Least squares for a program whose output is compared with measurements.

The interpolation error is estimated from the curvature of the output. If it reaches half of the
scatter, or moves a parameter by half of its standard error, the errors are widened by that shift.
The parts of a job array fit nothing; resume the run as a single search after they have ended.
"""
