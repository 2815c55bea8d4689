"""Algorithms with populations, by ask and tell; no MPI.

For constraints ``g`` ≤ 0 and ``h`` = 0, pass ``total_violation(inequalities=g, equalities=h)`` as
the third argument of ``tell``. Feasible points then rank ahead of all others (Deb, 2000). If the
optimum lies on a constraint, ``make(..., constraints=AdaptivePenalty())`` lets the population
approach it from both sides.
"""
