"""What one start of a Slurm job leaves for the next, in a hidden file of the run folder.

An evaluation may take most of the time limit. So a job that starts again repeats no check.
"""

import json
import os
from contextlib import suppress
from pathlib import Path

import numpy as np
from pydantic import BaseModel, ValidationError

from paropt_hpc.metaheuristics.history.record import Record
from paropt_hpc.metaheuristics.history.table import has_values
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import read_if_exists
from paropt_hpc.runs.formats import Format

_FORMAT = Format(".job.json")

#: a row and its values
Point = tuple[list[float], list[float]]


class Outdated(BaseModel):
    """The earlier results that the objective does not have."""

    tables: list[str] = []
    #: best points with their new values, which are empty after a failure
    renewed: list[Point] = []

    def renew(self, record: Record) -> None:
        """Replace the stored values of a point."""
        self.renewed.append((record.row.tolist(), [*record.values]))

    def valid(self, tables: dict[Path, list[Record]]) -> dict[Path, list[Record]]:
        """Return the tables without what is outdated."""
        rows = {np.array(row).tobytes() for row, _ in self.renewed}
        return {
            file: [one for one in table if one.row.tobytes() not in rows]
            for file, table in tables.items()
            if str(file) not in self.tables
        }

    def records(self) -> list[Record]:
        """Return the renewed points."""
        return [Record(0, np.array(row), values) for row, values in self.renewed]


class JobNotes(BaseModel):
    """The notes of one part of a search; outside of Slurm nothing is read or written."""

    job: str = ""
    nodes: str = ""
    #: whether Slurm or `paropt run` has started the search again, and not a person
    is_restart: bool = False
    outdated: Outdated = Outdated()
    #: the evaluations of a confirmation that is not finished
    repeats: list[Point] = []

    @classmethod
    def of(cls, folder: Path, part: int, *, resume: bool) -> "JobNotes":
        """Return the notes for this start; those of the last one if it is a restart."""
        job, nodes = (os.environ.get(f"SLURM_JOB_{name}", "") for name in ("ID", "NODELIST"))
        last, path = cls(), _path(folder, part)
        if not (job and resume):
            return cls(job=job, nodes=nodes)
        if content := read_if_exists(path):
            with suppress(json.JSONDecodeError, UnicodeError, TypeError, ValidationError):
                last = cls(**_FORMAT.read(json.loads(content), path))
        is_requeued = os.environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")
        # After the loss of a node, `paropt run` starts the program again without a requeue.
        if last.job == job and (is_requeued or last.nodes != nodes):
            return last.model_copy(update={"nodes": nodes, "is_restart": True})
        return cls(job=job, nodes=nodes, is_restart=is_requeued and has_values(folder))

    def save(self, folder: Path, part: int) -> None:
        """Write the notes."""
        if self.job:
            content = _FORMAT.stamped(self.model_dump(exclude={"is_restart"}))
            write_atomically(_path(folder, part), json.dumps(content) + "\n")


def _path(folder: Path, part: int) -> Path:
    return folder / (f".job-{part}.json" if part else _FORMAT.name)
