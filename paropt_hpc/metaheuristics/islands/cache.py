"""The results of the points that a search has evaluated, so that it pays for none twice.

The algorithm gets the same values as without the cache, so it takes the same way.
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import compress, islice

import numpy as np
from numpy.typing import ArrayLike

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import gather_json
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives import evaluation
from paropt_hpc.metaheuristics.problem import MIN_KNOWN, point_keys, rows_of, surplus
from paropt_hpc.metaheuristics.space import Rows, Space

_CHEAP = 1e-4  # seconds; keeping shorter evaluations takes more than a tenth of their time
_FREE = 1000  # evaluations that are kept however short they are
_MAX_GENERATION = 100_000  # rows; nobody has more with an expensive objective


class Cost:
    """The mean duration of evaluations, which decides whether keeping them pays."""

    def __init__(self) -> None:
        self._seconds, self._count = 0.0, 0
        self.is_cheap = False

    def add(self, seconds: float, count: int) -> None:
        """Count evaluations with their total duration; once cheap, they stay so."""
        self._seconds += seconds
        self._count += count
        self.is_cheap |= self._count >= _FREE and self._seconds < _CHEAP * self._count


class Cache:
    """Status and values by point, the same on all ranks of a group; a `generation` counts rows.

    It keeps the latest `bound` points if the space has a real variable, and otherwise all. A count,
    unlike a time, leaves the results the same on all machines.
    """

    _bound: int | None = None

    def __init__(
        self, space: Space, objective: evaluation.Objective, generation: int, bound: int = MIN_KNOWN
    ) -> None:
        self._bound = bound if np.isinf(space.levels).any() else None
        self._space, self._objective = space, objective
        self.cost = Cost()
        self.cost.is_cheap = generation > _MAX_GENERATION
        self._known: dict[bytes, bytes] = {}  # see `_packed`
        self._new: deque[bytes] = deque(maxlen=self._bound)  # since the last exchange
        self._exchanges = True
        self.idle = 0  # rows since the last generation with a new point

    def add(self, records: Sequence[Record]) -> None:
        """Keep successes of the past. A failure is tried again, since its cause may be gone."""
        if done := [record for record in records if record.values]:
            self.add_rows(rows_of(done, self._space), np.array([one.values for one in done]))

    def add_rows(self, rows: Rows, values: Rows) -> None:
        """Keep the successes at some rows, with a line of values for each."""
        if len(rows):
            lines = _packed(np.zeros(len(rows)), values)
            self._known.update(zip(point_keys(self._space, rows), lines, strict=True))
        self._forget()

    def _forget(self) -> None:
        if self._bound and (count := surplus(self._space, len(self._known), self._bound)):
            # Deleting entries one by one would double the table of the dict.
            self._known = dict(islice(self._known.items(), count, None))

    def rename(self, keys: Sequence[bytes], others: Sequence[bytes]) -> None:
        """Note that the last results of some keys are those of other points."""
        for key, other in zip(keys, others, strict=True):
            if key != other and key in self._known:
                self._known[other] = self._known.pop(key)

    @property
    def is_full(self) -> bool:
        """Whether it has all points of the space."""
        return len(self._known) >= self._space.count

    def are_new(self, keys: list[bytes]) -> list[bool]:
        """Return which points need an evaluation: the first of equal ones, unless it is known."""
        first = {key: place for place, key in reversed([*enumerate(keys)])}
        return [first[key] == place and key not in self._known for place, key in enumerate(keys)]

    def complete(
        self, keys: list[bytes], evaluate: Callable[[Sequence[int]], evaluation.Results]
    ) -> tuple[evaluation.Results, evaluation.Results, Sequence[int]]:
        """Return the results of all keys, those of the new ones, and the indices of these."""
        self._forget()
        new: Sequence[int] = range(len(keys))
        new_keys = keys
        if not self._known.keys().isdisjoint(keys) or len({*keys}) < len(keys):
            new = [*compress(new, self.are_new(keys))]
            new_keys = [keys[place] for place in new]
        fresh = evaluate(new)
        self.idle = 0 if new else self.idle + len(keys)
        lines, status = _packed(fresh.status, fresh.columns()), fresh.status.tobytes()
        # An objective that always fails must be called until `max_failures` ends the search.
        if self._known or evaluation.Status.OK in status:
            ended, its_lines = new_keys, lines
            if evaluation.SKIPPED in status:
                has_ended = (fresh.status != evaluation.SKIPPED).tolist()
                ended, its_lines = [*compress(new_keys, has_ended)], [*compress(lines, has_ended)]
            self._known.update(zip(ended, its_lines, strict=True))
            self._new += ended
        if len(new) == len(keys):
            return fresh, fresh, new
        found = dict(zip(new_keys, lines, strict=True))
        joined = bytearray().join(found.get(key) or self._known[key] for key in keys)
        whole = np.frombuffer(joined).reshape(len(keys), -1)
        codes = whole[:, 0].astype(np.uint8)
        results = evaluation.from_columns(whole[:, 1:], codes, {}, fresh.seconds, self._objective)
        return results._replace(stop=fresh.stop), fresh, new

    def exchange(self, comm: Communicator, *, sends: bool) -> None:
        """Learn the new points of the other groups, of which one rank `sends`; collective."""
        if not self._exchanges:
            return
        own = None
        if sends and not self.cost.is_cheap:
            own = {key.hex(): self._known[key].hex() for key in self._new if key in self._known}
        self._new.clear()
        parts = gather_json(comm, own)
        self._exchanges = any(part is not None for part in parts)
        for part in filter(None, parts):
            self._known.update((bytes.fromhex(k), bytes.fromhex(v)) for k, v in part.items())


def _packed(status: ArrayLike, values: Rows) -> list[bytes]:
    """Return status and values of each row as bytes, which are smaller and quicker than lists."""
    lines = np.empty((len(values), 1 + values.shape[1]))
    lines[:, 0], lines[:, 1:] = status, values
    return lines.view(f"V{8 * lines.shape[1]}").ravel().tolist()
