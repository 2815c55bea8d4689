"""`tune` as an adapter of `run_trials`."""

import json
import math
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc import metaheuristics as today
from paropt_hpc._compat.search_tuning.pruning import Pruner
from paropt_hpc._compat.search_tuning.samplers import Sampler, Suggestion
from paropt_hpc._compat.search_tuning.table import Record, TrialTable
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Status, TrialPruned

__all__ = ["Trial", "TrialPruned", "tune"]

Rows = NDArray[np.float64]


class Trial(today.Trial):
    """A trial with a `budget`, whose reports are called `steps`."""

    def __init__(
        self,
        number: int,
        params: dict[str, Any],
        budget: int | None,
        comm: Communicator,
        ask: Callable[[int, float], int],
    ) -> None:
        super().__init__(number, np.empty(0), params, comm, ask)
        self.budget, self.steps = budget, self.reports


def tune(
    comm: Communicator,
    objective: Callable[[Trial], float],
    sampler: Sampler,
    *,
    trials: int | None = None,
    pruner: Pruner | None = None,
    table: TrialTable | None = None,
    part: tuple[int, int] = (0, 1),
    ranks_per_trial: int = 1,
    max_failures: int = 20,
    observer: Callable[[list[Record], int], object] | None = None,
) -> list[Record]:
    """Evaluate `trials` suggestions, by default all that the sampler has; see `run_trials`."""
    count, kept, adapter = 1, table or TrialTable(), _Sampler(sampler)
    with comm.raise_on_all_ranks():
        if comm.rank == 0:  # the others need no sampler
            count = min((n for n in (trials, sampler.limit) if n is not None), default=0)
        if count < 1:
            raise ConfigError(f"trials must be at least 1, got {trials}")

    def evaluate(new: today.Trial) -> float:
        params, budget = adapter.last or new.params  # on one rank, tuples stay tuples
        trial = Trial(new.number, params, budget, new.comm, new._ask)
        new.reports, trial._show_life = trial.steps, new.show_life
        return float(objective(trial))

    records = today.run_trials(
        comm,
        evaluate,
        adapter,
        today.Budget(evaluations=count),
        pruner=None if pruner is None else _Pruner(pruner),
        table=_Table(kept),
        part=part,
        ranks_per_trial=ranks_per_trial,
        max_failures=max_failures,
        observer=None if observer is None else lambda _, running: observer(kept.records, running),
    )
    return [_old(record) for record in records]


class _Suggestions(today.Space):
    """Rows that hold parameters and budget as JSON: a sampler could suggest any such values."""

    def encode(self, value: Any) -> Rows:
        return np.array(list(json.dumps(value).encode()), np.float64)

    def decode(self, row: Rows) -> Any:
        return json.loads(row.astype(np.uint8).tobytes())


_SPACE = _Suggestions(today.Real(0, 255))
_STATUS = {"complete": Status.OK, "pruned": Status.PRUNED, "failed": Status.RAISED}


def _new(old: Record) -> today.Record:
    row, status = _SPACE.encode([old.params, old.budget]), _STATUS[old.state]
    values = [math.inf if old.value is None else old.value] if status == Status.OK else []
    return today.Record(old.number, row, values, status, old.cause, old.seconds, old.steps)


def _old(new: today.Record) -> Record:
    params, budget = _SPACE.decode(new.row)
    steps = [(step, value) for step, value in new.reports]
    rest = budget, steps, new.seconds, new.cause
    if new.status == Status.OK:
        return Record(new.number, params, "complete", new.values[0], *rest)
    if new.status == Status.PRUNED:
        return Record(new.number, params, "pruned", steps[-1][1] if steps else None, *rest)
    return Record(new.number, params, "failed", None, *rest)


class _Sampler(today.Sampler):
    def __init__(self, old: Sampler) -> None:
        super().__init__(_SPACE)
        self._old = old
        self.last: Suggestion | None = None

    def suggest(self, number: int) -> Rows | None:
        self.last = self._old.suggest(number)
        return None if self.last is None else _SPACE.encode(self.last)

    def tell(self, record: today.Record) -> None:
        self._old.tell(_old(record))


class _Pruner(today.Pruner):
    def __init__(self, old: Pruner) -> None:
        self._old, self._seen = old, set[int]()

    def prunes(self, number: int, step: int, value: float) -> bool:
        self._seen.add(number)
        return self._old.stops(number, step, value)

    def tell(self, record: today.Record) -> None:
        for step, value in () if record.number in self._seen else record.reports:
            self._old.stops(record.number, step, value)


class _Table(today.TrialTable):
    def __init__(self, old: TrialTable) -> None:
        super().__init__(today.Columns(_SPACE))
        self._old, self.path = old, old.path
        self.records = [_new(record) for record in old.records]

    def refresh(self) -> list[today.Record]:
        new = [_new(record) for record in self._old.refresh()]
        self.records += new
        return new

    def add(self, record: today.Record) -> None:
        self.records.append(record)
        self._old.add(_old(record))
