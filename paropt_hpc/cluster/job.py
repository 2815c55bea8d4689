"""The description of a job that is to be submitted."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.cluster.durations import SIGNAL_SECONDS
from paropt_hpc.errors import ConfigError

MAX_RESTARTS = 50

_PART = r"\d+(?:-\d+(?::[1-9]\d*)?)?"
_ARRAY = re.compile(rf"(?P<elements>(?:{_PART}(?:,{_PART})*)?)(?:%(?P<limit>[1-9]\d*))?")
_HIGHEST = 4_000_000  # the highest that Slurm can be configured for


class Array(NamedTuple):
    """The elements of a job array, and how many of them may run at a time (None: any number)."""

    elements: tuple[int, ...]
    limit: int | None = None

    @classmethod
    def parse(cls, text: str) -> "Array":
        """Read Slurm's notation: ``0-15``, ``0-15:4%2``, ``1,3,7``; ``%2`` has no elements."""
        match = _ARRAY.fullmatch(text)
        if match is None:
            raise ConfigError(f"--array {text!r} cannot be read; write 0-15, 0-15%4 or 1,3,7")
        elements: set[int] = set()
        for part in filter(None, match["elements"].split(",")):
            ends, _, step = part.partition(":")
            first, _, last = ends.partition("-")
            if int(last or first) > _HIGHEST:
                raise ConfigError(f"--array {text!r} is beyond Slurm's largest number, {_HIGHEST}")
            elements.update(range(int(first), int(last or first) + 1, int(step or 1)))
        if match["elements"] and not elements:
            raise ConfigError(f"--array {text!r} has no elements; write the smaller number first")
        return cls(tuple(sorted(elements)), int(match["limit"]) if match["limit"] else None)

    def __str__(self) -> str:
        text = ",".join(map(str, self.elements))
        whole = range(self.elements[0], self.elements[-1] + 1) if self.elements else range(0)
        if len(whole) == len(self.elements) > 1:
            text = f"{whole[0]}-{whole[-1]}"
        return text + (f"%{self.limit}" if self.limit else "")


@whole_numbers
@dataclass(frozen=True)
class Job:
    """A job for Slurm; options that are None are not written into the script."""

    config: Path  # the configuration, or the script of a program
    folder: Path  # the run folder: script, log and job number go there
    template: str = "train"
    command: tuple[str, ...] = ()  # the user's program, for the template `program`
    nodes: int = 1
    ntasks_per_node: int = 1
    ntasks: int | None = None  # in all, if the last node has fewer than the others
    cpus_per_task: int = 1
    seconds: int = 3600
    gpus_per_node: int = 0
    mpi: str = "pmi2"  # for srun
    array: Array | None = None
    site: Mapping[str, str] = field(default_factory=dict)  # partition, account, qos, mem, ...
    setup: tuple[str, ...] = ()  # lines of shell before Python starts
    signal_seconds: int = SIGNAL_SECONDS  # between the checkpoint and the time limit
    max_restarts: int = MAX_RESTARTS
    max_nodes: int | None = None  # with it `nodes` is the minimum, and the job outlives a node

    @property
    def name(self) -> str:
        """The job's name, and the log's."""
        return self.config.stem

    @property
    def script(self) -> Path:
        """Where the script is kept."""
        return self.folder / f"job{f'-{self.ntasks}' if self.ntasks else ''}.sbatch"

    @property
    def log(self) -> str:
        """The log's path in Slurm's notation: job name, job number, and array element if any."""
        folder = str(self.folder).replace("%", "%%")
        return f"{folder}/{'%x-%A_%a.out' if self.array else '%x-%j.out'}"
