"""Time searches that minimise a compiled function against pagmo, which calls the same function.

    python benchmarks/search/bench_compiled.py --json FILE

Needs pagmo: apt-get install libpagmo-dev libeigen3-dev. Both sides run 500 generations of 100
points in 30 dimensions, on one core, our genetic algorithm 750; the best values are medians of 15
seeds.
"""

import ctypes
import statistics
import subprocess
import sys
import tempfile
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))


import numpy as np
from harness.timing import Bench, arguments, time_text

from paropt_hpc.metaheuristics import Compiled, Real, Space, make

SIZE, GENERATIONS, D = 100, 500, 30
# Our ga needs more generations to find values as good. On zakharov and levy the reason is that the
# mutations of pagmo's sga draw towards the middle of the box, near the minima.
OUR_GENERATIONS = {"ga": 750}
SEEDS = 15
# Function to x: its variables are in [-x, x].
BOXES = {"zakharov": 10.0, "styblinski_tang": 5.0, "dixon_price": 10.0, "levy": 10.0}
SEARCHES = {  # ours with options, theirs, and how many times as fast ours should be
    "PSO": ("pso", {"neighbourhood": "von-neumann"}, ("pso",), 2.0),
    "DE": ("de", {}, ("de", "sade"), 2.0),
    "GA": ("ga", {"crossover_index": 10}, ("sga",), 2.0),  # as sga
    "CMA-ES": ("cmaes", {}, ("cmaes",), 1.5),
}


def build(folder: Path) -> tuple[Path, ctypes.CDLL]:
    """Compile the functions and pagmo's search; return the path of the former, load the latter."""
    here = Path(__file__).parent
    functions, pagmo = folder / "functions.so", folder / "pagmo.so"
    common = ["-O3", "-shared", "-fPIC", "-o"]
    subprocess.run(["cc", here / "compiled_functions.c", *common, functions, "-lm"], check=True)
    parts = ["-I/usr/include/eigen3", "-lpagmo", "-lboost_serialization", "-ltbb"]
    source = here / "pagmo_search.cpp"
    subprocess.run(["c++", "-std=c++17", source, *common, pagmo, *parts], check=True)
    return functions, ctypes.CDLL(str(pagmo))


def ours(name: str, options: dict[str, object], compiled: Compiled, side: float) -> Callable:
    """Return our search, restarted after convergence: it maps a seed to the best value."""
    space = Space(Real(-side, side, size=D))

    def search(seed: int = 0) -> float:
        best, left = float("inf"), OUR_GENERATIONS.get(name, GENERATIONS)
        while left > 0:
            algorithm = make(name, space, seed=seed, population=SIZE, **options)
            algorithm.advance(compiled, left)
            best, left, seed = min(best, algorithm.best_f), left - algorithm.generation, seed + 1000
        return best

    return search


def theirs(pagmo: ctypes.CDLL, name: str, compiled: Compiled, side: float) -> Callable:
    """Return pagmo's search: it maps a seed to the best value."""
    pagmo.search.restype = ctypes.c_double
    box = ctypes.c_double(-side), ctypes.c_double(side)
    sizes = ctypes.c_size_t(D), ctypes.c_size_t(SIZE), ctypes.c_uint(GENERATIONS)

    def search(seed: int = 0) -> float:
        address = ctypes.c_void_p(compiled.native)
        return pagmo.search(name.encode(), address, *box, *sizes, ctypes.c_uint(seed))

    return search


def main() -> None:
    """Compare all searches on all functions."""
    options = arguments(__doc__.splitlines()[0]).parse_args()
    bench = Bench("compiled", repeats=options.repeats)
    with tempfile.TemporaryDirectory() as folder:
        functions, pagmo = build(Path(folder))
        for on, side in BOXES.items():
            compiled = Compiled.load(f"{functions}:{on}")
            points = np.random.default_rng(0).uniform(-side, side, (SIZE * GENERATIONS, D))
            alone = min(timeit.repeat(partial(compiled, points), number=1, repeat=5))
            for family, (name, settings, baselines, goal) in SEARCHES.items():
                mine = {f"paropt {name}": ours(name, settings, compiled, side)}
                others = {f"pagmo {n}": theirs(pagmo, n, compiled, side) for n in baselines}
                moved = points.nbytes
                bench.case(f"{family}, {on}", mine, others, moved=moved)
                best = {
                    label: statistics.median(search(seed) for seed in range(SEEDS))
                    for label, search in (mine | others).items()
                }
                said = ", ".join(f"{label} {value:.3g}" for label, value in best.items())
                bench.note(
                    f"{family}, {on}: best values after {OUR_GENERATIONS.get(name, GENERATIONS)} "
                    f"generations of ours and {GENERATIONS} of pagmo: {said}; the evaluations of "
                    f"{GENERATIONS} alone take {time_text(alone)}; the goal is {goal} "
                    "times as fast."
                )
    bench.finish(options)


if __name__ == "__main__":
    main()
