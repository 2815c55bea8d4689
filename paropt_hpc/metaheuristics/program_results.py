"""What a search does at its start and its end if the objective is a program."""

import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import broadcast_json, gather_json
from paropt_hpc.metaheuristics.checks.search_checks import Checks
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.objectives.programs.endings import Counts, flaw_of
from paropt_hpc.metaheuristics.objectives.programs.error_patterns import Ending
from paropt_hpc.metaheuristics.problem import point_keys
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.file_waits import waiting_for_files

if TYPE_CHECKING:
    from paropt_hpc.metaheuristics.objectives.programs.program import Program

_OTHERS = 3  # evaluations with which the ending of the winner is compared, at least


@dataclass
class ProgramResults:
    """Judges how the winning run has ended, and keeps its folder; all methods are collective."""

    program: "Program"
    config: SearchConfig
    comm: Communicator
    columns: Columns
    #: returns what the program is called with for a row
    argument: Callable[[Rows], Any]

    def begin(self) -> None:
        """Prepare the program for the search."""
        config, program = self.config, self.program
        self._endings = program.join_search(
            self._other if config.run.verify else None, self.columns.signs.tolist(),
            noisy=config.objective.noisy,
        )  # fmt: skip
        with waiting_for_files(self.comm, config.folder), self.comm.raise_on_all_ranks():
            if self.comm.rank == 0 and not config.run.resume and config.run.parts == 1:
                self._endings.forget_samples()
                if program.best_folders is not None:
                    program.best_folders.forget_winners()

    def _other(self, point: Rows, attempt: int) -> Any:
        """Return a random point, which differs for the evaluations that ask at the same time."""
        rng = np.random.default_rng([zlib.crc32(point.tobytes()), attempt])
        return self.argument(self.columns.space.sample(1, rng)[0])

    def end(self, outcome: Outcome, checks: Checks) -> tuple[Outcome, list[str]]:
        """Return the outcome, with a flaw if its run has failed, and the folders of its winners."""
        if self.config.run.parts > 1:  # other parts are still running
            return outcome, []
        rows = [one.row for one in outcome.winners(self.columns)]
        for row in rows if outcome.fault is None else ():
            outcome = replace(outcome, flaw=outcome.flaw or self._flaw(row, checks))
        kept: list[str] = []
        with waiting_for_files(self.comm, self.config.folder), self.comm.raise_on_all_ranks():
            if self.comm.rank == 0 and (folders := self.program.best_folders) is not None:
                keys = [self._key(self.argument(row)) for row in rows]
                kept = [*map(str, folders.settle(self._key, keys))]
        return outcome, broadcast_json(self.comm, kept)

    def _key(self, argument: Any) -> bytes:
        """Return what tells points apart, also after they have been stored in a table."""
        row = np.array(argument, np.float64)
        if self.config.objective.command is None or row.shape != (self.columns.space.dimension,):
            return row.tobytes()
        return point_keys(self.columns.space, row[None])[0]

    def _flaw(self, row: Rows, checks: Checks) -> str | None:
        endings, key = self._endings, self._key(self.argument(row))
        suspects = endings.suspects.items()
        own = [ending for point, ending in suspects if self._key(np.frombuffer(point)) == key]
        if not (found := [one for rank in gather_json(self.comm, own) for one in rank]):
            return None
        known = sum(gather_json(self.comm, endings.counts().words.get("", 0)))
        if known - len(found) < _OTHERS:  # a resumed search may have evaluated nothing else
            checks.sample(_OTHERS)
        counts = [Counts(*one) for one in gather_json(self.comm, endings.counts())]
        return flaw_of(Ending(*found[0]), counts, len(found))
