"""The extras of the points that may become the result of a search.

They stay on the rank that has evaluated a point, and travel only for a checkpoint or the result.
"""

import json
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.objectives.evaluation import Results
from paropt_hpc.metaheuristics.objectives.extra_outputs import Extras
from paropt_hpc.metaheuristics.problem import point_keys, rows_of
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.space import Rows, Space

_MIN_KEPT = 20_000  # points, before any is forgotten

#: violation and minimized values, which decide among the evaluations of a point; row; extras
_Entry = tuple[list[float], Rows, Extras]


class KnownExtras:
    """The extras of successful evaluations by point; `signs` is -1 for a maximized objective."""

    def __init__(self, space: Space, signs: Rows | float = 1.0) -> None:
        self._space, self._signs = space, signs
        self._entries: dict[bytes, _Entry] = {}
        self._pinned: set[bytes] = set()
        self._limit = _MIN_KEPT

    def add(self, x: Rows, results: Results, at_most: float = math.inf) -> None:
        """Keep the extras in the results of rows, unless their first minimized value is larger."""
        extras, scores = results.extras or {}, results.f.reshape(len(x), -1) * self._signs
        # That of a failure is NaN.
        if good := [i for i in (scores[:, 0] <= at_most).nonzero()[0].tolist() if i in extras]:
            if results.violation is not None:
                scores = np.column_stack([results.violation, scores])
            self._add(scores[good].tolist(), x[good], [extras[i] for i in good])

    def add_records(self, records: Iterable[Record], outputs: int) -> None:
        """Keep the extras of records with so many objectives."""
        if done := [one for one in records if one.extras and one.values]:
            values = np.array([one.values for one in done])
            scores = np.hstack([values[:, outputs:], values[:, :outputs] * self._signs])
            self._add(scores.tolist(), rows_of(done, self._space), [r.extras or {} for r in done])

    def _add(self, scores: Sequence[list[float]], x: Rows, extras: Sequence[Extras]) -> None:
        entries = zip(scores, x, extras, strict=True)
        for key, entry in zip(point_keys(self._space, x), entries, strict=True):
            if entry[0] < self._entries.setdefault(key, entry)[0]:
                self._entries[key] = entry

    def pin(self, x: Rows) -> None:
        """Never forget these points, which have migrated to other islands."""
        if self._entries:
            self._pinned.update(self._entries.keys() & point_keys(self._space, x))

    @property
    def is_due(self) -> bool:
        """Whether it is time to `forget`."""
        return len(self._entries) > self._limit

    def forget(self, *, spared: Rows) -> None:
        """Keep only some points, and the pinned ones."""
        kept = self._among(spared, self._pinned).items()
        self._entries = {key: (score, row.copy(), own) for key, (score, row, own) in kept}
        self._limit = max(_MIN_KEPT, 2 * len(self._entries))

    def _among(self, x: Rows, more: Iterable[bytes] = ()) -> dict[bytes, _Entry]:
        keys = (*point_keys(self._space, x), *more) if self._entries else ()
        return {key: self._entries[key] for key in keys if key in self._entries}

    def saved(self, points: Callable[[], Rows], comm: Communicator) -> list[str]:
        """Return what the ranks know of some points and of the pinned ones; collective."""
        entries = self._among(points(), self._pinned).items() if self._entries else ()
        return _gathered([(*entry, key in self._pinned) for key, entry in entries], comm)

    def load(self, saved: Iterable[str]) -> None:
        """Add what `saved` has returned."""
        for text in saved:
            scores, rows, extras, are_pinned = zip(*json.loads(text), strict=True)
            self._add(scores, np.array(rows), extras)
            self.pin(np.array(rows)[[*are_pinned]])


def with_extras(outcome: Outcome, sources: Sequence[KnownExtras], comm: Communicator) -> Outcome:
    """Return an outcome with the extras that it lacks, as far as any rank has them; collective."""
    space = sources[0]._space
    x, known = outcome.result_rows(space.dimension), KnownExtras(space)
    own = [entry for one in sources for entry in one._among(x).values()]
    known.load(_gathered([(*entry, False) for entry in own], comm))
    if not known._entries:
        return outcome
    found = (known._entries.get(key, ([], x, {}))[2] for key in point_keys(space, x))
    pairs = zip(outcome.extras or [{}] * len(x), found, strict=True)
    return replace(outcome, extras=[old or new for old, new in pairs])


def _gathered(own: list[tuple[list[float], Rows, Extras, bool]], comm: Communicator) -> list[str]:
    """Return as text the entries of each rank that has any, with whether they are pinned."""
    text = json.dumps(own, default=np.ndarray.tolist) if own else ""
    return [*filter(None, comm.gather_texts(text))]
