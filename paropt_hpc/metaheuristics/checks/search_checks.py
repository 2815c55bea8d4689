"""The checks of one search, in the order in which it needs them."""

import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import broadcast_json
from paropt_hpc.errors import ConfigError, EvaluationError, on_every_rank
from paropt_hpc.kernels.rng import philox
from paropt_hpc.metaheuristics.checks import dependencies
from paropt_hpc.metaheuristics.checks.probe import Probe
from paropt_hpc.metaheuristics.checks.random_generators import separate_noise
from paropt_hpc.metaheuristics.checks.same_objective import Comparison, may_communicate, may_differ
from paropt_hpc.metaheuristics.checks.stored_values import check_earlier, check_resumed
from paropt_hpc.metaheuristics.failing_ranks import GROUPS
from paropt_hpc.metaheuristics.history.record import Columns, Record, latest, table_files
from paropt_hpc.metaheuristics.objectives.evaluation import Objective
from paropt_hpc.metaheuristics.objectives.timeouts import SLOW_CALL
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs import read_summary, write_atomically
from paropt_hpc.runs.file_waits import waiting_for_files
from paropt_hpc.runs.formats import Format
from paropt_hpc.runs.user_code import import_callable

_FORMAT = Format("job-checks.json")


class JobChecks:
    """The checks that earlier starts of this Slurm job have made for one part of a search; local.

    An evaluation may take a good part of a job's time limit. What a function or a program reads is
    unknown, so all files count that its code, its arguments or its scripts name. A false alarm
    costs only the checks.

    `sources` are the objective, its data and its settings. `scripts` name a program and its files,
    whose own words may name further ones.
    """

    def __init__(
        self, folder: Path, part: int, sources: Sequence[Any], scripts: Iterable[str]
    ) -> None:
        self._path = folder / (f"job-checks-{part}.json" if part else _FORMAT.name)
        arguments = [word for word in sys.argv[1:] if word != "--resume"]
        found = [*dependencies.reachable(*sources, arguments, is_whole=True)]
        self._job = {"job": os.environ["SLURM_JOB_ID"], "code": dependencies.checksum(found)}
        # After the loss of a node, `paropt run` starts the program again without a requeue.
        self._start = [os.environ.get(f"SLURM_{one}") for one in ("RESTART_COUNT", "JOB_NODELIST")]
        names = [one for one in found if isinstance(one, str)]
        files = [*islice(dependencies.inputs(names, scripts, folder), dependencies.MAX_FILES + 1)]
        self._is_complete = len(files) <= dependencies.MAX_FILES
        # An empty file is rather a log that the objective is about to write.
        self._files = {str(one): mark for one in files if (mark := dependencies.signature(one))}

    def passed(self) -> dict[str, Any] | None:
        """Return what `save` has got before a requeue; None if anything has changed."""
        with suppress(OSError, ValueError, LookupError, TypeError):
            stored = _FORMAT.read(json.loads(self._path.read_bytes()), self._path)
            is_requeued = self._job.items() <= stored.items() and stored["start"] != self._start
            files = dict(stored["files"]).items()
            if is_requeued and all(
                dependencies.signature(Path(name)) == mark for name, mark in files
            ):
                return dict(stored["results"])
        return None

    def save(self, results: dict[str, Any]) -> None:
        """Note that the checks have passed, with their results as JSON values."""
        if not self._is_complete:
            self._path.unlink(missing_ok=True)
            return
        content = self._job | {"start": self._start, "files": self._files, "results": results}
        write_atomically(self._path, json.dumps(_FORMAT.stamped(content), indent=1) + "\n")


class Checks:
    """Evaluates some points outside of the budget; creation and all methods are collective.

    A training has no `objective`, and compares its data by itself. `sources` are the user's
    functions and their data, if the settings do not name them.
    """

    def __init__(
        self,
        config: SearchConfig,
        comm: Communicator,
        columns: Columns,
        objective: Objective | None,
        sources: Sequence[Any] | None,
    ) -> None:
        self._config = config
        self._comm = comm
        self._columns = columns
        self._sources = _sources_of(config) if sources is None else sources
        self._probe: Probe | None = None
        self._comparison: Comparison | None = None  # if the result has to be compared too
        self._job: JobChecks | None = None  # on rank 0
        #: by table of earlier results: number, row and new values of its best point
        self._outdated: dict[str, Any] = {}
        about = config.objective
        if objective is not None and not about.noisy and about.benchmark is None:
            if (passed := self._passed()) is None:
                self._probe = Probe(comm, objective, config.folder)
            self._outdated = passed or {}

    def _passed(self) -> dict[str, Any] | None:
        """Return the outdated tables if this is a requeued job that has made the checks."""
        config, comm, passed = self._config, self._comm, None
        if config.folder is None:
            return None
        with waiting_for_files(comm, config.folder), comm.raise_on_all_ranks():
            if comm.rank == 0 and "SLURM_JOB_ID" in os.environ:
                settings = config.model_dump(mode="json", include={"objective", "measured"})
                sources = *self._sources, settings, config.run.earlier
                self._job = JobChecks(config.folder, config.run.part, sources, _scripts_of(config))
                passed = self._job.passed() if config.run.resume else None
        return broadcast_json(comm, passed)

    def independent_noise(self) -> AbstractContextManager[None]:
        """Return a context in which the ranks of a noisy search draw different numbers."""
        # The ranks of a group may depend on equal ones.
        is_needed = self._config.objective.noisy and self._comm.size > 1 and not GROUPS.get()
        return separate_noise(self._sources, self._comm) if is_needed else nullcontext()

    def ranks(self, guess: Rows | None, *, has_dispatcher: bool) -> None:
        """Raise EvaluationError if the ranks compute different values at the guess, or anywhere."""
        comm, space = self._comm, self._columns.space
        ranks = range(has_dispatcher, comm.size)
        if self._probe is None or len(ranks) < 2:
            return
        if not may_differ(self._sources, comm, self._config.folder):
            return
        may_couple = not GROUPS.get() and any(comm.gather_scalars(may_communicate(self._sources)))
        comparison, begun = Comparison(self._probe, space, ranks, may_couple), time.perf_counter()
        row = space.sample(1, philox(0, "first point"))[0] if guess is None else guess
        if difference := comparison.difference(np.array(comm.gather_vectors(row.tolist())[0])):
            raise on_every_rank(EvaluationError(difference))
        is_cheap = comm.gather_scalars(time.perf_counter() - begun).min() < SLOW_CALL
        self._comparison = comparison if is_cheap or not comparison.is_conclusive else None

    def result(self, outcome: Outcome) -> Outcome:
        """Return an outcome with a fault if the ranks differ at its best point."""
        if self._comparison is None or not outcome.is_feasible:
            return outcome
        row = outcome.best_x if outcome.front is None else outcome.front[0][0]
        assert row is not None
        if (difference := self._comparison.difference(row)) is None:
            return outcome
        return replace(outcome, flaw=difference)

    def earlier(self, tables: dict[Path, list[Record]]) -> tuple[list[Record], Rows | None]:
        """Return those results in rank 0's `tables` that hold, and there a guess if none does."""
        if self._probe is not None and self._config.run.earlier:
            outdated = check_earlier(self._probe, self._columns, tables).items()
            self._outdated = {
                name: [one.number, one.row.tolist(), one.values] for name, one in outdated
            }
        renewed = [Record(n, np.array(row), values) for n, row, values in self._outdated.values()]
        valid = (table for file, table in tables.items() if str(file) not in self._outdated)
        records = [one for table in (*valid, renewed) for one in table if one.values]
        # The new value of a point may be a failure, which a search cannot learn from.
        is_lost = renewed and not self._comm.gather_scalars(len(records))[0]
        return records, renewed[0].row if is_lost else None

    def resumed(self, saved: Callable[[], list[Record]]) -> None:
        """Raise ConfigError unless the table's best point, or a better `saved` one, has its value.

        As the last check before a search, it also notes that all have passed.
        """
        comm, folder = self._comm, self._config.folder
        if self._probe is None or folder is None:
            return
        if self._config.run.resume:
            exact, table = saved(), []
            with waiting_for_files(comm, folder), comm.raise_on_all_ranks():
                if comm.rank == 0:
                    read = self._columns.read
                    table = latest(one for file in table_files(folder) for one in read(file))
                    exact = exact or self._best_in_summary(folder)
            check_resumed(self._probe, self._columns, table, exact if comm.rank == 0 else [])
        with waiting_for_files(comm, folder), comm.raise_on_all_ranks():
            if self._job is not None:
                self._job.save(self._outdated)

    def _best_in_summary(self, folder: Path) -> list[Record]:
        with suppress(ConfigError, KeyError):  # the run has not ended, or in another way
            summary, violations = read_summary(folder), self._columns.constrained
            if summary["best_f"] is not None:
                values = [summary["best_f"], *[summary["best_violation"]] * violations]
                return [Record(0, np.array(summary["best_row"]), values)]
        return []


def _sources_of(config: SearchConfig) -> list[Any]:
    """Return the Python function that settings name, if any."""
    name = config.objective.function
    if name is None or Path(name.rpartition(":")[0]).suffix in (".so", ".dylib"):
        return []
    return [import_callable("objective.function", name)]


def _scripts_of(config: SearchConfig) -> list[str]:
    """Return the settings that may name a program, a library or their files."""
    about = config.objective
    files = (about.templates, about.copies, about.links)
    paths = [path for some in files for path in (some.values() if isinstance(some, dict) else some)]
    library = about.function if about.kind == "compiled" else None
    return [*filter(None, (about.command, library)), *about.inputs.values(), *paths]
