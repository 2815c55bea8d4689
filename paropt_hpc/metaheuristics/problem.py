"""What both schedulers need to know besides the objective and the algorithm."""

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.history.record import Columns, Record
from paropt_hpc.metaheuristics.space import Rows, Space

#: points that a search remembers, at least
MIN_KNOWN = 1_000_000
_SLACK = 1 / 16  # share by which it exceeds its bound, so that it seldom has to forget


@whole_numbers
@dataclass(frozen=True)
class Problem:
    """The direction of a search, and what is known before it starts; the same on all ranks."""

    #: its space, its outputs, and which of them are maximised
    columns: Columns
    #: a row to evaluate first
    guess: Rows | None = None
    #: successful evaluations of other searches
    earlier: Sequence[Record] = ()
    #: evaluate no point twice
    distinct: bool = False
    #: for one island: the budget counts only calls of the objective, and may end a generation
    exact_budget: bool = False
    #: of a calibration: end if the whole first batch of outputs lacks the measured quantities
    doubts_names: bool = False
    #: how many of the latest points are not evaluated again, if a variable is real
    max_known: int = MIN_KNOWN
    #: returns which rows a linear constraint rejects; these do not spend an exact budget
    rejects: Callable[[Rows], NDArray[np.bool_]] | None = None
    #: how many rejected points end the search
    max_rejected: float = math.inf

    def count_rejected(self, records: Sequence[Record]) -> int:
        """Return how many records have not spent the budget."""
        if self.rejects is None or not records:
            return 0
        return int(self.rejects(rows_of(records, self.columns.space)).sum())


def surplus(space: Space, count: int, bound: int) -> int:
    """Return how many of `count` known points to forget; none if the space has no real variable."""
    is_due = count > (1 + _SLACK) * bound and np.isinf(space.levels).any()
    return count - bound if is_due else 0


def point_keys(space: Space, rows: Rows) -> list[bytes]:
    """Return for each row a short key, which is the same if the objective gets the same values."""
    vectors = np.add(space.vectors(rows, fixed=False), 0.0, order="C")  # without -0.0
    # Multilinear hashing: two points share a key with a probability below 2**-66.
    sums = vectors.view(np.uint32).dot(_multipliers(space.dimension).T)
    return sums.view("V16").ravel().tolist()


@lru_cache(4)
def _multipliers(dimension: int) -> NDArray[np.uint64]:
    return philox(0, "point keys").integers(2**64, size=(2, 2 * dimension), dtype=np.uint64)


def rows_of(records: Sequence[Record], space: Space) -> Rows:
    """Return the rows of records, shape (len(records), dimension)."""
    return np.array([record.row for record in records]).reshape(-1, space.dimension)


def gather_numbers(comm: Communicator, own: NDArray[Any]) -> NDArray[Any]:
    """Return the numbers of all ranks, of one type but any count, in one vector; collective."""
    return np.concatenate(comm.allgather_bytes(own.ravel().view(np.uint8))).view(own.dtype)


def broadcast_records(comm: Communicator, records: Sequence[Record]) -> list[Record]:
    """Return the records of rank 0 on all ranks; collective."""
    return gather_records(comm, records if comm.rank == 0 else [])


def gather_records(comm: Communicator, records: Sequence[Record]) -> list[Record]:
    """Return the records of all ranks on all ranks; collective."""
    if comm.size == 1:
        return list(records)
    plain = [vars(one) | {"row": one.row.tolist()} for one in records]
    texts = comm.gather_texts(json.dumps(plain) if plain else "")
    gathered = (one for text in texts if text for one in json.loads(text))
    return [Record(**one | {"row": np.array(one["row"])}) for one in gathered]
