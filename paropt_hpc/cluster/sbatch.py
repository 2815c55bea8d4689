"""Writes batch scripts for the options of a user; needs no Slurm."""

import math
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import jinja2

from paropt_hpc.cluster.durations import slurm_duration
from paropt_hpc.errors import ConfigError, StoppedError
from paropt_hpc.settings import read_toml
from paropt_hpc.train import load_config

__all__ = [
    "TEMPLATES",
    "Array",
    "Job",
    "Purpose",
    "by_ranks",
    "program_purpose",
    "purpose",
    "render",
    "script_of",
]

_LOADER = jinja2.PackageLoader("paropt_hpc.cluster", "slurm")
_SUFFIX = ".sbatch.j2"

# One per way of running.
TEMPLATES = sorted(
    name.removesuffix(_SUFFIX) for name in _LOADER.list_templates() if not name.startswith("base")
)

_PART = r"\d+(?:-\d+(?::[1-9]\d*)?)?"
_ARRAY = re.compile(rf"(?P<elements>(?:{_PART}(?:,{_PART})*)?)(?:%(?P<limit>[1-9]\d*))?")
_HIGHEST = 4_000_000  # the highest that Slurm can be configured for
# A table that only this kind of configuration has: its template, and the table with its `dir`.
_COMMANDS = {
    "objective": ("islands", "run"),
    "tune": ("tune", "tune"),
    "axes": ("experiment", "run"),
}
_PROGRAM = "program"
_STEP_KEYS = {"ranks", "cores", "gpus", "memory"}  # with these each evaluation is a job step
_INTERPRETER = re.compile(r"(python|bash|sh)[\d.]*")


class Purpose(NamedTuple):
    """How to run a configuration: its template, and its run folder."""

    template: str
    folder: Path

    def chosen(self, template: str | None) -> str:
        """Return the template to use; `template` is the user's choice, if any.

        Raises
        ------
        ConfigError
            It does not exist, or does not fit the configuration.
        """
        if template is None:
            return self.template
        if template not in TEMPLATES:
            raise ConfigError(f"template {template!r} does not exist; use {', '.join(TEMPLATES)}")
        others = {_PROGRAM, "steps", *(name for name, _ in _COMMANDS.values())}
        if template != self.template and {template, self.template} & others:
            raise ConfigError(
                f"template {template!r} does not fit; leave --template out to use {self.template!r}"
            )
        return template


def purpose(config: Path) -> Purpose:
    """Read a configuration, and return how to run it.

    Raises
    ------
    ConfigError
        It cannot be read, or a setting of a training is wrong.
    """
    try:
        values = read_toml(config)
    except ConfigError:
        values = {}  # `load_config` reports the error
    for key, (template, section) in _COMMANDS.items():
        if key in values:
            if key == "objective" and _STEP_KEYS & {*values[key]} and "command" in values[key]:
                template = "steps"
            given = values.get(section)
            folder = given.get("dir") if isinstance(given, dict) else None
            return Purpose(template, Path(folder) if isinstance(folder, str) else _folder(config))
    settings = load_config(config)
    return Purpose(settings.strategy.template, Path(settings.run.dir or _folder(config)))


def program_purpose(command: Sequence[str]) -> Purpose:
    """Return how to run a program of the user."""
    return Purpose(_PROGRAM, _folder(script_of(command)))


def script_of(command: Sequence[str]) -> Path:
    """Return the script that a command passes to an interpreter, or else its program."""
    words = [word for word in command if not word.startswith("-")] or [*command]
    interpreted = len(words) > 1 and _INTERPRETER.fullmatch(Path(words[0]).name)
    return Path(words[1] if interpreted else words[0])


def _folder(config: Path) -> Path:
    return Path("runs") / config.stem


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
    signal_seconds: int = 120  # between the checkpoint and the time limit
    max_restarts: int = 50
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


def by_ranks(job: Job, ranks: Mapping[int, int]) -> list[Job]:
    """Split an array into one job for each number of ranks that its elements need; pure.

    Parameters
    ----------
    job : Job
        Its nodes and tasks are the maximum for each new job.
    ranks : mapping
        The number of ranks of each element.

    Raises
    ------
    ConfigError
        An element needs more ranks than the maximum.
    """
    job = replace(job, nodes=job.max_nodes or job.nodes, max_nodes=None)  # a run has a fixed size
    jobs, most = [], job.nodes * job.ntasks_per_node
    for count in sorted(set(ranks.values())):
        elements = tuple(number for number, needed in ranks.items() if needed == count)
        if count > most:
            raise ConfigError(
                f"run {elements[0]} needs {count} ranks, but --nodes {job.nodes} times "
                f"--ntasks-per-node {job.ntasks_per_node} are {most}"
            )
        nodes = math.ceil(count / job.ntasks_per_node)
        array = Array(elements, job.array.limit if job.array else None)
        per_node = math.ceil(count / nodes)
        jobs.append(replace(job, nodes=nodes, ntasks=count, ntasks_per_node=per_node, array=array))
    return jobs


def render(job: Job, working_folder: Path) -> str:
    """Return the text of a job's script; pure."""
    environment = jinja2.Environment(
        loader=_LOADER,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    # Slurm reads quotes in #SBATCH lines as the shell does.
    environment.filters["quoted"] = lambda value: shlex.quote(str(value))
    return environment.get_template(job.template + _SUFFIX).render(
        job=job,
        time=slurm_duration(job.seconds),
        site=job.site.items(),
        folder=working_folder,
        python=sys.executable,
        command=shlex.join(job.command),
        stopped=StoppedError.status,
    )
