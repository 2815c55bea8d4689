"""Checks a job, and submits it to Slurm."""

import json
import os
import re
import shutil
from dataclasses import fields
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util import nfs
from paropt_hpc.cluster import sbatch_options, slurm_commands
from paropt_hpc.cluster.durations import parse_duration, slurm_duration
from paropt_hpc.cluster.mpi_plugin import plugin_of_library
from paropt_hpc.cluster.sbatch import Job, render, script_of
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import exists, listing, read_if_exists
from paropt_hpc.runs.files import writing_into
from paropt_hpc.runs.overwrite_check import is_ours, refuse_foreign


class Partition(NamedTuple):
    """A partition as ``sinfo`` lists it; `cpus` and `gpus` are those of its largest node."""

    name: str
    default: bool
    nodes: int
    cpus: int  # per node
    gpus: int  # per node
    seconds: int | None  # None: no limit


def partitions() -> list[Partition]:
    """Return the partitions that ``sinfo`` lists; empty without Slurm."""
    done = slurm_commands.ask(
        "sinfo", "--all", "--noheader", "--exact", "--format=%R|%P|%D|%c|%G|%l"
    )
    found: dict[str, Partition] = {}
    for line in done.stdout.splitlines() if done.returncode == 0 else []:
        name, marked, nodes, cpus, gres, limit = (part.strip() for part in line.split("|"))
        new = Partition(
            name,
            marked.endswith("*"),
            int(nodes),
            int(cpus.rstrip("+")),
            sum(int(count) for count in re.findall(r"gpu:(?:[^:(,]+:)?(\d+)", gres)),
            None if limit in ("infinite", "n/a") else parse_duration(limit),
        )
        old = found.get(name)
        found[name] = new if old is None else _union(old, new)
    return list(found.values())


def _union(one: Partition, two: Partition) -> Partition:
    return one._replace(
        nodes=one.nodes + two.nodes, cpus=max(one.cpus, two.cpus), gpus=max(one.gpus, two.gpus)
    )


def check(job: Job, known: list[Partition]) -> None:
    """Raise ConfigError if a job cannot run, by its own values or in the `known` partitions."""
    for name in ("nodes", "ntasks_per_node", "cpus_per_task"):
        if getattr(job, name) < 1:
            option = name.replace("_", "-")
            raise ConfigError(f"--{option} must be at least 1, got {getattr(job, name)}")
    if job.gpus_per_node < 0 or (job.template == "gpu" and job.gpus_per_node == 0):
        raise ConfigError(f"--gpus-per-node must be at least 1, got {job.gpus_per_node}")
    _check_lines(job)
    if job.max_nodes and "no-requeue" in job.site:
        raise ConfigError("a range of --nodes needs requeues; remove it, or --no-requeue")
    if job.array is not None and not job.array.elements:
        raise ConfigError(f"--array {job.array} names no elements; write 0-15{job.array}")
    if job.template == "tune" and job.array and job.array.elements[-1] >= len(job.array.elements):
        raise ConfigError(
            f"--array {job.array}: the elements of a tuning share its evaluations, so their "
            f"numbers must be 0-{len(job.array.elements) - 1}"
        )
    if job.signal_seconds < 1:
        raise ConfigError(f"--signal-before must be at least 1, got {job.signal_seconds}")
    if job.signal_seconds >= job.seconds:
        raise ConfigError(
            f"--time {slurm_duration(job.seconds)} leaves no time for a checkpoint "
            f"{job.signal_seconds} s before its end; raise --time or lower --signal-before"
        )
    if not _is_remote(job):
        _check_partition(job, known)


def _check_lines(job: Job) -> None:
    """Refuse line breaks: in a comment of the script, what follows one would run as a command."""
    texts = {f"--{option}": value for option, value in job.site.items()}
    texts |= {"the file's name": str(job.config), "the run folder": str(job.folder)}
    for what, text in (texts | {"--mpi": job.mpi}).items():
        if "\n" in text or "\r" in text:
            raise ConfigError(f"{what} must be one line, got {text!r}; remove the line break")


def _is_remote(job: Job) -> bool:
    return "clusters" in job.site or any(map(os.getenv, ("SBATCH_CLUSTERS", "SLURM_CLUSTERS")))


def _check_partition(job: Job, known: list[Partition]) -> None:
    """Raise if none of the requested partitions can run the job."""
    chosen = job.site.get("partition") or os.environ.get("SBATCH_PARTITION") or None
    names = [partition.name for partition in known]
    if chosen is not None and known and not set(chosen.split(",")) <= set(names):
        raise ConfigError(f"there is no partition {chosen!r}; sinfo knows {', '.join(names)}")
    asked = chosen.split(",") if chosen else [each.name for each in known if each.default]
    candidates = [partition for partition in known if partition.name in asked]
    faults = [_fault(job, partition) for partition in candidates]
    if faults and all(faults):
        raise ConfigError(faults[0])


def _fault(job: Job, partition: Partition) -> str:
    """Return why a job cannot run in a partition; empty if it can."""
    cpus = job.ntasks_per_node * job.cpus_per_task
    if cpus > partition.cpus:
        return (
            f"{job.ntasks_per_node} tasks of {job.cpus_per_task} cpu(s) per node are {cpus} cpus, "
            f"but a node of partition {partition.name} has {partition.cpus}; "
            "lower --ntasks-per-node or --cpus-per-task"
        )
    if job.nodes > partition.nodes:
        return f"--nodes {job.nodes}: partition {partition.name} has {partition.nodes}"
    if job.gpus_per_node > partition.gpus:
        return (
            f"--gpus-per-node {job.gpus_per_node}: a node of partition {partition.name} "
            f"has {partition.gpus}"
        )
    if partition.seconds is not None and job.seconds > partition.seconds:
        return (
            f"--time {slurm_duration(job.seconds)} is above the limit of partition "
            f"{partition.name}, {slurm_duration(partition.seconds)}"
        )
    return ""


def located(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return a command with the absolute path of its program: a job may have another ``PATH``.

    Raise ConfigError if the program, or the script that Python is to run, does not exist.
    """
    if not command:
        return command
    program, script = shutil.which(command[0]), script_of(command)
    if program is None:
        raise ConfigError(
            f"there is no program {command[0]!r} on this machine; if a module provides it, load it "
            "in the job: --setup 'module load ...'"
        )
    if script.suffix == ".py" and not script.exists():
        raise ConfigError(f"there is no script {script} in {Path.cwd()}")
    return (str(Path(program).absolute()), *command[1:])


def mpi_plugin() -> str:
    """Return the ``srun --mpi=`` plugin that the MPI library here understands."""
    plugin = plugin_of_library()
    if plugin is None:
        raise ConfigError(
            "there is no MPI library here, or its plugin for srun is not known; choose one: "
            "--mpi pmi2 or --mpi pmix"
        )
    return plugin


def write(job: Job, working_folder: Path) -> Path:
    """Write a job's script into its run folder; return its path."""
    text = render(job, working_folder)
    refuse_foreign(job.folder, [job.script.name, job.script.with_suffix(".json").name], "--run-dir")
    with writing_into(job.folder):
        write_atomically(job.script, text)
    return job.script


def check_folder(folder: Path) -> None:
    """Raise ConfigError if a job still uses the run folder, or if it holds the results of a run.

    Results with a checkpoint are accepted: that run may be continued.
    """
    nfs.refresh(folder)
    resumable = listing(folder / "checkpoints")
    if exists(folder / "summary.json") and not resumable:
        raise ConfigError(
            f"{folder} already holds the results of a run; name another --run-dir, or remove it"
        )
    for kept in filter(is_ours, listing(folder, "job*.json")):
        about = json.loads(read_if_exists(kept) or b"")
        number, cluster = about["job_id"], about.get("cluster", "")
        done = slurm_commands.ask("squeue", "--noheader", "--jobs", number, cluster=cluster)
        if done.returncode and shutil.which("squeue") and not slurm_commands.is_forgotten(done):
            raise ConfigError(
                f"cannot tell whether job {number} still writes into {folder} "
                f"({done.stderr.strip()}); try again, or name another --run-dir"
            )
        if done.stdout.strip():
            raise ConfigError(
                f"job {number} has not ended, and writes into {folder}; wait for it, end it by "
                f"scancel {number}, or name another --run-dir"
            )


def submit(job: Job, script: Path) -> str:
    """Submit a script by ``sbatch``; return the job number, and save it beside the script."""
    if shutil.which("sbatch") is None:
        raise ConfigError(
            f"sbatch is not on PATH: submit {script} from a login node, or use --dry-run"
        )
    environ = sbatch_options.environment(job, os.environ)
    done = slurm_commands.run("sbatch", "--parsable", str(script), env=environ)
    if done.returncode == slurm_commands.TIMED_OUT:
        raise ConfigError("sbatch does not answer; look for the job in squeue before you try again")
    if done.returncode != 0:
        raise ConfigError(f"sbatch refused {script}: {' '.join(done.stderr.split())}")
    # Wrappers of sites print notices first.
    number, _, cluster = done.stdout.strip().rpartition("\n")[2].partition(";")
    values = {each.name: getattr(job, each.name) for each in fields(job)}
    del values["command"], values["setup"]  # they may hold secrets, and the script has them
    values["cluster"] = cluster if _is_remote(job) else ""
    known = {name: str(value) for name, value in values.items() if value}
    text = json.dumps({"job_id": number} | known, indent=2)
    write_atomically(script.with_suffix(".json"), text + "\n")
    return number


def cluster_of(job: Job) -> str:
    """Return the cluster that has taken a submitted job; empty for the local one."""
    return str(json.loads(job.script.with_suffix(".json").read_bytes()).get("cluster", ""))
