"""The collectives on up to 1,024 simulated ranks: ``"auto"`` against our other all-reduces.

    python benchmarks/scale/bench_scale.py --json FILE

Builds the package's ``Lane`` with SimGrid (Debian package libsimgrid-dev; H. Casanova et al.,
"Versatile, scalable, and accurate simulation of distributed applications and platforms",
J. Parallel Distrib. Comput. 74(10), 2014), and runs it on the hosts of ``cluster.py``. The sizes
include both sides of each change of algorithm in the untuned plan.

An algorithm is not simulated if its lower bound shows that ``"auto"`` takes at most 1.1 times as
long, nor is a rival ring of more than 512 ranks. The bound then counts as its time, as it does for
one that has not finished within ``--limit``. So the ratios never favor ``"auto"``.
"""

import argparse
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import pairwise, product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from harness.results import write
from scale import agreement, cluster
from scale.bounds import lower_bound
from scale.cluster import Call, Machine

from paropt_hpc.comm.network.cost_model import SizeRange

FLAT = ("recursive_doubling", "halving_doubling", "ring")
SPARSE = ("sparse-allgather", "sparse-split", "sparse-reselect", "gossip-one-peer")
# Ranks, and ranks per host.
LAYOUTS = [(ranks, 1) for ranks in (2, 3, 4, 7, 16, 24, 64, 100, 256, 1024)]
LAYOUTS += [(ranks, 8) for ranks in (16, 24, 35, 64, 96, 256, 1024)]
LAYOUTS += [(ranks, 128) for ranks in (128, 256, 384, 1024)]
LENGTHS = (4, 256, 16_384, 262_144, 8_388_608)  # floats
SPARSE_LENGTHS = (1_000, 100_000, 1_000_000)
MAX_RING = 512  # ranks; beyond that its 2 P^2 messages take minutes to simulate

Run = Callable[[Machine, list[Call]], list[float | None]]


def main() -> None:
    """Simulate the selected cases; fail if one has not finished."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, help="write the rows to this file")
    parser.add_argument("--layouts", type=layout, nargs="*", default=LAYOUTS, help="RANKS/PER_HOST")
    parser.add_argument("--sparse-ranks", type=int, nargs="*", default=[16, 64, 256])
    parser.add_argument("--limit", type=float, default=300, help="seconds for one simulation")
    options = parser.parse_args()
    for tool in ("smpicxx", "smpirun"):
        if shutil.which(tool) is None:
            sys.exit(f"{tool} not found: apt-get install libsimgrid-dev")
    dense, sparse = [], []
    with tempfile.TemporaryDirectory() as folder:
        cluster.build(Path(folder))
        run = partial(cluster.run, Path(folder), limit=options.limit)
        for placed, link in product(options.layouts, ("1 Gbit/s", "100 Gbit/s")):
            rows = dense_rows(run, Machine(link, *placed))
            print(max(agreement.compare(rows), key=lambda case: case.ratio), flush=True)
            dense += rows
        for ranks, link in product(options.sparse_ranks, ("10 Gbit/s", "100 Gbit/s")):
            sparse += sparse_rows(run, Machine(link, ranks, 1))
    ranks = sorted({row["ranks"] for row in dense + sparse})
    write(options.json, {"subject": "scale", "rows": dense, "sparse": sparse}, ranks)
    if late := agreement.unfinished(dense + sparse):
        sys.exit("\n".join(["these cases have not finished; raise --limit", *map(str, late)]))


def layout(text: str) -> tuple[int, int]:
    """Parse ``RANKS/PER_HOST``."""
    ranks, per_host = map(int, text.split("/"))
    return ranks, min(ranks, per_host)


def lengths(machine: Machine) -> list[int]:
    """Return the fixed lengths, and those around each crossover, where ``"auto"`` is worst."""
    found = set(LENGTHS)
    for one, after in pairwise(machine.plan):
        changes = (one.algorithm, one.between) != (after.algorithm, after.between)
        if changes and one.limit < 4 * max(LENGTHS):
            found |= {one.limit // 4, one.limit // 4 + 1}
    return sorted(found)


def name_of(way: SizeRange) -> str:
    """Return the algorithm; for a hierarchical one also that between hosts, and its stripes."""
    levels = f"/{way.between}/{way.stripes}" if way.algorithm == "hierarchical" else ""
    return way.algorithm + levels


def algorithms(machine: Machine, chosen: SizeRange) -> list[SizeRange]:
    """Return what runs if a caller names each of our algorithms."""
    return [chosen._replace(algorithm=name) for name in machine.shape.algorithms()]


def rivals(machine: Machine, chosen: SizeRange) -> dict[str, SizeRange]:
    """Return our other all-reduces by name: the hierarchical one with each flat one inside."""
    ways = algorithms(machine, chosen)
    for name in FLAT if machine.shape.has_levels else ():
        for stripes in [machine.per_host] if name == "ring" else [1, machine.per_host]:
            ways.append(chosen._replace(algorithm="hierarchical", between=name, stripes=stripes))
    return {name_of(way): way for way in ways if name_of(way) != name_of(chosen)}


def dense_rows(run: Run, machine: Machine) -> list[dict]:
    """Simulate ``"auto"`` for each length, and then the rivals that might be much faster."""
    autos = [Call("auto", n, machine.plan) for n in lengths(machine)]
    rows, calls = {}, []
    for (_, n, plan), auto in zip(autos, run(machine, autos), strict=True):
        chosen = next(one for one in plan if 4 * n <= one.limit)
        bounds = {name_of(chosen): lower_bound(machine, chosen, 4 * n)}
        for name, way in rivals(machine, chosen).items():
            bounds[name] = lower_bound(machine, way, 4 * n)
            affordable = name != "ring" or machine.ranks <= MAX_RING
            if auto and affordable and agreement.NEAR * bounds[name] < auto:
                calls.append(Call(name, n, [way]))
        rows[n] = {**machine._asdict(), "n": n, "chosen": name_of(chosen)}
        rows[n]["algorithms"] = [name_of(way) for way in algorithms(machine, chosen)]
        rows[n] |= {"seconds": {name_of(chosen): auto}, "bounds": bounds}
    for call, seconds in zip(calls, run(machine, calls), strict=True):
        rows[call.n]["seconds"][call.scheme] = seconds
    return list(rows.values())


def sparse_rows(run: Run, machine: Machine) -> list[dict]:
    """Simulate the sparse schemes, gossip and the default dense all-reduce."""
    rows = []
    for n in SPARSE_LENGTHS:
        calls = [Call("dense", n, machine.plan), *(Call(scheme, n) for scheme in SPARSE)]
        seconds = dict(zip(("dense", *SPARSE), run(machine, calls), strict=True))
        rows.append({**machine._asdict(), "n": n, "seconds": seconds})
    return rows


if __name__ == "__main__":
    main()
