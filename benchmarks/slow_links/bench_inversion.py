"""The time to the same misfit of a tomography on two hosts, by Allreduce and Averager; needs root.

    sudo python benchmarks/slow_links/bench_inversion.py --json FILE

The image has 1024 by 1024 unknowns of float64, and each host has the rays of its own sector of the
angles. All hosts run the same optimizer on the mean of their misfits and gradients. The target is
within 0.1% of the misfit that the dense run has after 30 calls. A seed sets the
object and the noise of the measurements.
"""

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives.bench_layouts import world
from harness.launching import launch, slowest
from harness.results import Result, options_parser, write
from scipy.optimize import minimize
from scipy.sparse import csr_array

from paropt_hpc import Averager

ANGLES = 24
DAMPING = 1e-3  # of the largest curvature, which is about 1
DENSE_CALLS = 30
MAX_CALLS = 120
TOLERANCE = 1e-3
AVERAGERS = {"rtol": {"rtol": 1e-4}, "quantized": {"method": "quantized"}}

Objective = Callable[[np.ndarray], tuple[float, np.ndarray]]


class Tomography:
    """The rays of this rank through an image of side^2 pixels, and what they have measured."""

    def __init__(self, side: int, seed: int) -> None:
        comm = world()
        y, x = np.mgrid[-1 : 1 : side * 1j, -1 : 1 : side * 1j].reshape(2, -1)
        all_angles = np.linspace(0, np.pi, ANGLES, endpoint=False)
        angles = np.array_split(all_angles, comm.size)[comm.rank]
        offsets = np.outer(x, np.cos(angles)) + np.outer(y, np.sin(angles))
        rays = np.rint(side * (offsets + 2) / 2) + 2 * side * np.arange(len(angles))
        weights = np.full(rays.size, (side * len(angles)) ** -0.5)
        starts = np.arange(0, rays.size + 1, len(angles), dtype=np.int32)
        self.back = csr_array((weights, rays.astype(np.int32).ravel(), starts))
        self.forward = self.back.T
        truth = 1.0 * (x**2 + y**2 < 0.8)
        for a, b, radius, value in np.random.default_rng(seed).uniform(-0.6, 0.6, (12, 4)):
            truth += value * (np.hypot(x - a, y - b) < abs(radius) / 2)
        noise = np.random.default_rng([seed, comm.rank])
        self.measured = noise.normal(self.forward @ truth, 0.02)

    def misfit(self, image: np.ndarray) -> tuple[float, np.ndarray]:
        """Return that of this rank, and its gradient."""
        errors = self.forward @ image - self.measured
        gradient = self.back @ errors
        gradient += DAMPING * image
        return (errors @ errors + DAMPING * (image @ image)) / 2, gradient


def by_lbfgs(objective: Objective, start: np.ndarray) -> None:
    """Run SciPy's L-BFGS until the objective raises."""
    minimize(objective, start, method="L-BFGS-B", jac=True, options={"ftol": 0, "gtol": 0})


def by_nesterov(objective: Objective, start: np.ndarray) -> None:
    """Run Nesterov's accelerated descent until the objective raises."""
    image = ahead = start
    for step in range(10**6):
        previous, image = image, ahead - 0.9 * objective(ahead)[1]
        ahead = image + step / (step + 3) * (image - previous)


OPTIMIZERS = {"L-BFGS": by_lbfgs, "Nesterov": by_nesterov}


def by_allreduce(arrays: list[np.ndarray]) -> None:
    """Average in place by mpi4py."""
    from mpi4py import MPI

    for array in arrays:
        world().Allreduce(MPI.IN_PLACE, array)
        array *= 1 / world().size


def course_of(
    problem: Tomography, optimizer: str, options: Result | None, calls: int, target: float = 0
) -> Result:
    """Return the misfit of each call, the seconds until its end, and those in means until then."""
    average = Averager(world(), **options) if options else None
    course: Result = {"misfits": [], "seconds": [], "in_means": []}
    in_means = 0.0

    def objective(image: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal in_means
        if len(course["misfits"]) == calls or min(course["misfits"], default=np.inf) <= target:
            raise StopIteration
        value, gradient = problem.misfit(image)
        arrays = [np.array([value]), gradient]
        called = time.perf_counter()
        average(arrays, out=arrays) if average else by_allreduce(arrays)
        now = time.perf_counter()
        in_means += now - called
        for values, one in zip(course.values(), (arrays[0][0], now - began, in_means), strict=True):
            values.append(one)
        return arrays[0][0], gradient

    world().Barrier()
    began = time.perf_counter()
    with suppress(StopIteration):
        OPTIMIZERS[optimizer](objective, np.zeros(problem.back.shape[0]))
    return course


def at_target(course: Result, target: float) -> Result | None:
    """Return the calls and the seconds of a run until it has the target, if ever."""
    reached = [call for call, misfit in enumerate(course["misfits"]) if misfit <= target]
    if not reached:
        return None
    call = reached[0]
    # A wait for the other rank's computation is no communication.
    in_means = -slowest(-course["in_means"][call])
    return {"calls": call + 1, "seconds": slowest(course["seconds"][call]), "in_means": in_means}


def race(side: int, seeds: list[int]) -> list[Result]:
    """Run all means, one after the other, for each seed and optimizer."""
    rows = []
    for seed, optimizer in product(seeds, OPTIMIZERS):
        problem = Tomography(side, seed)
        dense = course_of(problem, optimizer, None, DENSE_CALLS)
        target = min(dense["misfits"]) * (1 + TOLERANCE)
        row = {"seed": seed, "optimizer": optimizer, "unknowns": side**2, "target": target}
        row["first_misfit"] = dense["misfits"][0]
        rows.append(row | {"dense": at_target(dense, target)})
        for name, options in AVERAGERS.items():
            course = course_of(problem, optimizer, options, MAX_CALLS, target)
            rows[-1][name] = at_target(course, target)
    return rows


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--side", type=int, default=1024, help="of the image")
    parser.add_argument("--seeds", type=int, nargs="+", default=[100, 101, 102])
    parser.add_argument("--gbits", type=float, nargs="+", default=[1, 10], help="of the link")
    options = parser.parse_args()
    rows = []
    for gbits in options.gbits:
        link = gbits * 1e9, 0.0
        found = launch(race, 2, link, with_torch=False, side=options.side, seeds=options.seeds)
        rows += [{"gbits": gbits} | row for row in found]
    print(*rows, sep="\n")
    write(options.json, {"rows": rows}, 2)


if __name__ == "__main__":
    main()
