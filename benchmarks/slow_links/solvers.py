"""Solvers and summed statistics whose arrays are long enough to be rounded on six nodes.

They have the form of the loops in ``steady_loops.py``.
"""

from collections.abc import Callable, Iterator
from itertools import islice

import numpy as np
from scipy.optimize import minimize
from scipy.special import expit, kl_div, logsumexp
from slow_links.bench_inversion import DAMPING, Tomography
from slow_links.steady_loops import IMAGES, Average, Part, by_digit

SIDE = 192  # of the tomography
COMPONENTS = 40  # clusters, Gaussians or principal components
CALLS = 45

Operator = Callable[[np.ndarray], np.ndarray]


def _objective(part: Part, average: Average, values: list[float]) -> Callable[..., list]:
    """Return the tomography's misfit and gradient as a function that notes each value."""
    problem = Tomography(SIDE, part.seed)

    def objective(image: np.ndarray) -> list:
        value, gradient = average(list(problem.misfit(image)))
        values.append(value)
        return [value, gradient]

    return objective


def lbfgs(part: Part, average: Average) -> list[float]:
    """Solve an ill-posed tomography by SciPy's L-BFGS."""
    values: list[float] = []
    limits = {"maxfun": CALLS, "ftol": 0, "gtol": 0}
    objective = _objective(part, average, values)
    minimize(objective, np.zeros(SIDE**2), jac=True, method="L-BFGS-B", options=limits)
    return values


def nesterov(part: Part, average: Average) -> list[float]:
    """Solve it by Nesterov's accelerated gradient."""
    values: list[float] = []
    objective = _objective(part, average, values)
    image, velocity = np.zeros((2, SIDE**2))
    for _ in range(2 * CALLS):
        velocity = 0.9 * (velocity - objective(image + 0.9 * velocity)[1])
        image += velocity
    return values


def k_means(part: Part, average: Average) -> list[float]:
    """Cluster images by Lloyd's algorithm."""
    images, _ = by_digit(part)
    own = part.of(images)
    centers = images[:: IMAGES // COMPONENTS]
    values = []
    for _ in range(CALLS):
        distances = (centers**2).sum(axis=1) - 2 * own @ centers.T
        members = np.eye(COMPONENTS)[distances.argmin(axis=1)]
        inertia = (own**2).sum() + distances.min(axis=1).sum()
        inertia, counts, sums = average([inertia, members.sum(axis=0), members.T @ own])
        centers = sums / np.maximum(counts, 1e-9)[:, None]
        values.append(inertia)
    return values


def mixture(part: Part, average: Average) -> list[float]:
    """Fit Gaussians with diagonal covariances by EM; a variance is a difference of two means."""
    images, _ = by_digit(part)
    own = part.of(images)
    means = images[:: IMAGES // COMPONENTS]
    variances = np.ones_like(means)
    counts = np.ones(COMPONENTS)
    values = []
    for _ in range(CALLS):
        logs = own @ (means / variances).T - own**2 @ (0.5 / variances).T
        logs -= (means**2 / variances + np.log(2 * np.pi * variances)).sum(axis=1) / 2
        logs += np.log(counts / counts.sum())
        likelihoods = logsumexp(logs, axis=1)
        shares = np.exp(logs.T - likelihoods)
        statistics = [-likelihoods.mean(), shares.sum(axis=1), shares @ own, shares @ own**2]
        value, counts, sums, squares = average(statistics)
        means = sums / counts[:, None]
        variances = squares / counts[:, None] - means**2 + 0.01
        values.append(value)
    return values


def emission_tomography(part: Part, average: Average) -> list[float]:
    """Reconstruct an image from counts of photons by EM, as Shepp and Vardi (1982) do."""
    problem = Tomography(SIDE, part.seed)
    counts = part.own_rng().poisson(100 * problem.measured.clip(0) + 1)
    _, sensitivity = average([np.float64(0), problem.back @ np.ones(counts.size)])
    image = np.ones(SIDE**2)
    values = []
    for _ in range(CALLS):
        expected = problem.forward @ image + 1
        statistics = [kl_div(counts, expected).sum(), problem.back @ (counts / expected)]
        divergence, factors = average(statistics)
        image *= factors / sensitivity
        values.append(divergence)
    return values


def newton(part: Part, average: Average) -> list[float]:
    """Tell odd from even digits by a ridge logistic regression, with the mean of the Hessians."""
    images, labels = map(part.of, by_digit(part))
    x = images.reshape(-1, 28, 28)[:, 7:21, 7:21].reshape(len(images), -1)
    ridge = 1e-3
    weights = np.zeros(x.shape[1])
    values = []
    for _ in range(12):
        chances = expit(scores := x @ weights)
        loss = (np.logaddexp(0, scores) - labels % 2 * scores).mean()
        gradient = x.T @ (chances - labels % 2) / len(x)
        hessian = x.T * (chances * (1 - chances)) @ x / len(x)
        loss, gradient, hessian = average([loss, gradient, hessian])
        values.append(loss + ridge * weights @ weights / 2)
        weights -= np.linalg.solve(
            hessian + ridge * np.eye(len(weights)), gradient + ridge * weights
        )
    return values


def subspace_iteration(part: Part, average: Average) -> list[float]:
    """Find principal components, with whichever signs the QR factorization gives."""
    own = part.of(by_digit(part)[0])
    product = part.shared_rng().normal(size=(own.shape[1], COMPONENTS))
    values = []
    for _ in range(30):
        scores = own @ np.linalg.qr(product)[0]
        missed, product = average([(own**2).sum() - (scores**2).sum(), own.T @ scores])
        values.append(missed)
    return values


def _conjugate_gradients(multiply: Operator, right_side: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the iterates. The residual is only updated, so the errors of all products stay."""
    solution = np.zeros_like(right_side)
    residual = direction = right_side
    while True:
        product = multiply(direction)
        square = np.vdot(residual, residual)
        length = square / np.vdot(direction, product)
        solution = solution + length * direction
        residual = residual - length * product
        direction = residual + np.vdot(residual, residual) / square * direction
        yield solution


def _least_squares(
    matrix: np.ndarray, data: np.ndarray, ridge: float, average: Average, calls: int
) -> tuple[list[float], float]:
    """Return the objectives of CG on the normal equations, and its true relative residual."""
    from mpi4py import MPI

    total = MPI.COMM_WORLD.allreduce
    own_side = matrix.T @ data

    def normal(x: np.ndarray) -> np.ndarray:
        return matrix.T @ (matrix @ x) + ridge * x

    values = []
    iterates = _conjugate_gradients(lambda x: average([normal(x)])[0], average([own_side])[0])
    for x in islice(iterates, calls):
        values.append(total(((matrix @ x - data) ** 2).sum() + ridge * np.vdot(x, x)))
    return values, np.linalg.norm(total(normal(x) - own_side)) / np.linalg.norm(total(own_side))


def cg_of_tomography(part: Part, average: Average) -> tuple[list[float], float]:
    """Solve the tomography by linear conjugate gradients."""
    problem = Tomography(SIDE, part.seed)
    return _least_squares(problem.forward, problem.measured, DAMPING, average, 2 * CALLS)


def cg_of_regression(part: Part, average: Average) -> tuple[list[float], float]:
    """Fit a ridge regression from the images to random codes of their labels, likewise."""
    images, labels = map(part.of, by_digit(part))
    codes = part.shared_rng().normal(size=(10, COMPONENTS))[labels]
    return _least_squares(images, codes, 0.01 * len(images), average, 3 * CALLS)
