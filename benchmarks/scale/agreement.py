"""Compare what the cost models behind ``"auto"`` pick with what is fastest in the simulation."""

import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from scale import cluster

from paropt_hpc.comm.network.cost_model import CostModel, Shape
from paropt_hpc.exchange.sparse_sum import ranges

NEAR = 1.1  # a choice this near to the best one counts as right
EXACT = ("dense", "sparse-allgather", "sparse-split")


class Compared(NamedTuple):
    """The choice in one case."""

    link: str
    ranks: int
    per_host: int
    n: int
    chosen: str  # by the model
    best: str
    ratio: float  # the time of the chosen one over that of the best


def unfinished(rows: Iterable[dict]) -> list[dict]:
    """Return the rows in which a simulation has not finished."""
    return [row for row in rows if None in row["seconds"].values()]


def compare(rows: Iterable[dict], *, variants: bool = False) -> Iterator[Compared]:
    """Compare ``"auto"`` with each algorithm: with its time, or else its lower bound.

    The `variants` of the hierarchical one have other stripes or another algorithm between hosts
    than the plan. A caller cannot ask for them.
    """
    for row in rows:
        names = row["bounds"] if variants else row["algorithms"]
        seconds = {name: row["seconds"].get(name) or row["bounds"][name] for name in names}
        yield _compared(row, row["chosen"], seconds)


def compare_sparse(rows: Iterable[dict]) -> Iterator[Compared]:
    """Compare the choices between the exact sparse schemes and a dense all-reduce."""
    for row in rows:
        chosen = predicted_sparse(row["link"], row["ranks"], row["n"])
        chosen = chosen if chosen == "dense" else f"sparse-{chosen}"
        yield _compared(row, chosen, {name: row["seconds"][name] or 0.0 for name in EXACT})


def _compared(row: dict, chosen: str, seconds: dict[str, float]) -> Compared:
    best, taken = min(seconds, key=seconds.__getitem__), row["seconds"][chosen]
    ratio = taken / seconds[best] if taken and seconds[best] else math.inf
    return Compared(row["link"], row["ranks"], row["per_host"], row["n"], chosen, best, ratio)


def predicted_sparse(link: str, ranks: int, n: int) -> str:
    """Return the choice of the sparse model for ranks that pick their indices at random."""
    model = CostModel(*cluster.LINKS[link], memory_bandwidth=cluster.CORE_RATE, nominal=True)
    shape = Shape(ranks, ranks, 1, 1, shares_memory=False)
    counts = np.full(ranks, int(cluster.DENSITY * n))
    nbytes = 40 + (counts * cluster.ENTRY_BYTES).astype(np.int64)
    load = ranges.Load(counts, nbytes, ranges.expected_union(n, counts))
    dense = min(model.seconds(name, 4 * n, shape) for name in shape.algorithms())
    free = ranges.Work(0, 0)  # as in the simulation
    return ranges.choose_scheme(load, model.link(shape), dense, free)
