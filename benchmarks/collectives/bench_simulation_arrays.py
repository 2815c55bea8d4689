"""Steps of `Averager` in place on the arrays of a simulation, on two ranks; hosts need root.

    sudo python benchmarks/collectives/bench_simulation_arrays.py --json FILE [--other FOLDER]

Each array is a cube. A step takes turns with a mean by Allreduce on the same array, in the order of
its memory, and every call gets new values. These are noise, or a rank's own field with 30% of
noise, for which the quantized method keeps its copies. With --other, the same steps take turns with
another version on one host, where each rank is a node.
"""

import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from collectives.bench_layouts import timed, world
from harness.launching import launch
from harness.results import Result, options_parser, write
from harness.timing_loops import allow_timing_loops, step_in_place
from harness.turns import both_sides, turns

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator

SIDES = SHORT, MEDIUM, LONG = 22, 100, 200
LAYOUTS = "C order", "Fortran order", "ghost cells"
ARRAYS = [("float32", LAYOUTS[0]), *(("float64", layout) for layout in LAYOUTS)]
METHODS = {"dense": None, "noise": "quantized", "copies": "quantized", "topk": "topk"}
METHODS["gossip"] = "gossip"
WARM_UP = {"noise": 72, "topk": 72}  # after 64 steps of noise there are no copies
TURNS = 16
SHIFTS = 10**5  # of the noise, which makes it new


class Case(NamedTuple):
    """A kind of step of `METHODS`, on one array."""

    step: str
    dtype: str
    layout: str
    side: int


def cases(steps: list[str], sides: tuple[int, ...], arrays: list[tuple[str, str]]) -> list[Case]:
    """Return all combinations."""
    return [Case(step, *array, side) for step, side, array in product(steps, sides, arrays)]


ALL_SHORT = cases(["noise"], (SHORT,), list(product(("float32", "float64"), LAYOUTS)))
AT_10_GBITS = cases(["dense"], SIDES, ARRAYS) + ALL_SHORT + cases(["noise"], SIDES[1:], ARRAYS)
PLACES = {
    "one node": (0, cases(["dense"], SIDES, ARRAYS)),
    "10 Gbit/s": (10, AT_10_GBITS + cases(["copies"], SIDES, ARRAYS)),
    "1 Gbit/s": (1, cases(["copies"], SIDES, ARRAYS[:3])),
}
COMPARED = cases(["dense", "noise", "topk", "gossip"], SIDES[:2], ARRAYS)


class Field:
    """The array of a case, which gets new values before each call."""

    def __init__(self, case: Case) -> None:
        ghosts = 2 * (case.layout == "ghost cells")
        self.order = "F" if case.layout == "Fortran order" else "C"
        whole = np.zeros((case.side + 2 * ghosts,) * 3, case.dtype, self.order)
        self.array = whole[(slice(ghosts, ghosts + case.side),) * 3]
        self.rng = np.random.default_rng(world().rank)
        self.noise = self.rng.standard_normal(self.array.size + SHIFTS, case.dtype)
        self.steady = None
        if case.step == "copies":
            self.steady = self.shaped(self.rng.standard_normal(self.array.size, case.dtype))
            self.noise *= 0.3
        self.per_turn = int(np.clip(2 * 10**6 // self.array.size, 1, 48))

    def shaped(self, vector: np.ndarray) -> np.ndarray:
        """Return the first entries of a vector in the shape and the order of the array."""
        return vector[: self.array.size].reshape(self.array.shape, order=self.order)

    def seconds(self, call: Callable[[], object], count: int = 0) -> list[float]:
        """Return the times of so many calls, by default those of a turn."""
        found = []
        for _ in range(count or self.per_turn):
            self.array[...] = self.shaped(self.noise[self.rng.integers(SHIFTS) :])
            if self.steady is not None:
                self.array += self.steady
            found.append(timed(call))
        return found

    def warmed_up(self, comm: Communicator, step: str) -> Callable[[], object]:
        """Return a step in place."""
        allow_timing_loops()
        call = step_in_place(Averager(comm, method=METHODS[step]), self.array)
        self.seconds(call, WARM_UP.get(step, 3))
        return call

    def by_hand(self) -> None:
        """Average by mpi4py, in a copy only if there are ghost cells."""
        from mpi4py import MPI

        packed = self.array if self.array.flags.forc else self.array.copy()
        world().Allreduce(MPI.IN_PLACE, packed.ravel("K"))
        np.multiply(packed, 1 / world().size, out=self.array)


def time_place(given: list[list[object]]) -> list[Result]:
    """Time the steps of these cases in turns with Allreduce."""
    rows = []
    comm = Communicator(world())
    for case in map(Case._make, given):
        field = Field(case)
        call = field.warmed_up(comm, case.step)
        field.seconds(field.by_hand, 2)
        own, baseline = [], []
        for _ in range(TURNS):
            own += field.seconds(call)
            baseline += field.seconds(field.by_hand)
        medians = {"own_s": median(own), "baseline_s": median(baseline)}
        means = {"own_mean_s": mean(own), "baseline_mean_s": mean(baseline)}
        rows.append(case._asdict() | medians | means)
    return rows


def time_side(folder: str, side: int) -> list[float]:
    """Return the median seconds of the compared cases in one version."""
    comm = Communicator(world(), node_size=1)
    found = []
    for case in COMPARED:
        field = None
        seconds = []
        for _ in turns(folder, side, comm.rank, TURNS):
            if field is None:
                field = Field(case)
                call = field.warmed_up(comm, case.step)
            seconds += field.seconds(call, field.per_turn + 1)[1:]
        found.append(median(seconds))
    return found


def main() -> None:
    """Measure and print."""
    parser = options_parser(__doc__)
    parser.add_argument("--places", nargs="*", choices=PLACES, default=list(PLACES))
    parser.add_argument("--steps", nargs="*", choices=METHODS, default=list(METHODS))
    parser.add_argument("--sides", nargs="*", type=int, choices=SIDES, default=SIDES)
    parser.add_argument("--other", type=Path, help="the PYTHONPATH of another installed version")
    options = parser.parse_args()
    rows, versions = [], []
    for place in options.places:
        gbits, known = PLACES[place]
        given = [one for one in known if one.step in options.steps and one.side in options.sides]
        link = (gbits * 1e9, 0.0) if gbits else None
        found = launch(time_place, 2, link, with_torch=False, given=given)
        rows += [row | {"place": place} for row in found]
    if options.other:
        times = zip(COMPARED, *both_sides(time_side, options.other, 2), strict=True)
        versions = [x._asdict() | {"own_s": own, "baseline_s": other} for x, own, other in times]
    for row in rows + [row | {"place": "beside the other version"} for row in versions]:
        text = "{place}, {step}, {dtype}, {layout}, {side}^3: {0:.3f} ms, speedup {1:.2f}"
        print(text.format(1e3 * row["own_s"], row["baseline_s"] / row["own_s"], **row))
    write(options.json, {"rows": rows, "versions": versions}, 2)


if __name__ == "__main__":
    main()
