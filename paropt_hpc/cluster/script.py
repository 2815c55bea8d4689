"""The one form of all batch scripts: those of ``paropt submit``, and the files of ``slurm/``."""

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from paropt_hpc.cluster.durations import signal_seconds, slurm_duration
from paropt_hpc.cluster.job import MAX_RESTARTS, Job

_MAX_LINES = 50
_SETUP = Path(__file__).with_name("setup.bash")
_EXIT_TRAP = re.compile(r"\btrap\s.*\s(EXIT|exit|0)\b", re.DOTALL)
_ELEMENT = '"$SLURM_ARRAY_TASK_ID"'
# `paropt run` passes the number on to OpenBLAS and MKL, also if the user's setup lines change it.
_OWN_THREADS = (
    "unset OMP_NUM_THREADS OPENBLAS_NUM_THREADS MKL_NUM_THREADS  # a login shell may set them to 1",
    "[[ -z ${SLURM_CPUS_PER_TASK:-} ]] || export OMP_NUM_THREADS="
    "${SRUN_CPUS_PER_TASK:-$SLURM_CPUS_PER_TASK}",
)
_OWN_MODELS = "export PAROPT_TORCH_ENV=0  # PyTorch must not join the ranks into one training"


class Kind(NamedTuple):
    """A way of running."""

    title: str
    command: str = "train"  # of paropt; empty for a program of the user
    option: str = ""  # for `paropt run`
    reason: str = ""  # for that option


KINDS = {
    "train": Kind("Data-parallel training on CPUs, MPI times OpenMP"),
    "gpu": Kind("Data-parallel training on GPUs"),
    "gossip": Kind(
        "Training by gossip",
        option="--distribution=block",
        reason="The block distribution puts most neighbours of a ring or a torus on the same node.",
    ),
    "parameter-server": Kind(
        "Training with a parameter server",
        option="--distribution=cyclic",
        reason="The last ranks are the servers; the cyclic distribution gives each its own link.",
    ),
    "islands": Kind("Metaheuristic islands", "optimize"),
    "steps": Kind(
        "A search whose evaluations are job steps",
        "optimize",
        option="--no-srun",
        reason="The search is one process; each program that it starts is a job step.",
    ),
    "tune": Kind("Hyper-parameter search", "tune"),
    "experiment": Kind("Experiment, one run per element of the array", "experiment"),
    "program": Kind("A program of your own", ""),
}


class Words(NamedTuple):
    """Quoted words of shell. The defaults are for a script that takes its subject as arguments."""

    paropt: str = "paropt"
    rank: str = "paropt"  # the same command on the ranks
    subject: str = '"$@"'  # the configuration, or the program and its arguments
    folder: str = ""  # the run folder; empty: that of the configuration
    log: str = "%x-%j.out"
    parts: str = '"$SLURM_ARRAY_TASK_COUNT"'  # the number of array elements
    working_folder: str = ""
    preamble: tuple[str, ...] = ()  # lines that set the variables of these words
    ranks_option: str = ""  # an option of ``paropt run``, if only the running job knows its ranks
    option: str = ""  # in place of that of the `Kind`
    once: bool = False  # the job has no restarts
    sets_threads: bool = False  # in place of those that the job inherits
    is_mpi4py: bool = False  # the program communicates by itself, and not through PyTorch


def compose(job: Job, heading: Sequence[str], words: Words) -> str:
    """Return the text of a batch script, below the comment lines of `heading`; pure."""
    comments = [f"# {line}".rstrip() for line in heading]
    head = ["#!/usr/bin/env bash", *comments, "#", *_size(job, words)]
    site, setup, run = [*_site(job)], [*_setup(job, words)], [*_run(job, words)]

    def text() -> str:
        return "\n".join([*head, *site, *_fixed(job, words), "", *setup, "", *run, ""])

    # Only as many of the user's lines are joined as the length requires.
    if text().count("\n") > _MAX_LINES and job.site:
        options = [line.removeprefix("#SBATCH ") for line in site[-len(job.site) :]]
        site[-len(job.site) :] = [" ".join(["#SBATCH", *options])]
    if text().count("\n") > _MAX_LINES and any("\n" in word for word in job.command):
        run = [*_run(job, words._replace(subject=" ".join(map(_in_one_line, job.command))))]
    if text().count("\n") > _MAX_LINES and job.setup:
        lines = _in_one_line("\n".join([*job.setup, ":"]))  # eval must not fail by an `a && b`
        setup = [*_setup(replace(job, setup=(f"eval {lines}",)), words)]
    return text()


def _in_one_line(text: str) -> str:
    """Quote a text for bash without a line break."""
    if "\n" not in text:
        return shlex.quote(text)
    return "$'" + re.sub(r"([\\'])", r"\\\1", text).replace("\n", r"\n") + "'"


def _size(job: Job, words: Words) -> Iterator[str]:
    unless = "" if words.sets_threads else ", unless OMP_NUM_THREADS is set"
    yield f"# SITE: the size of the job. Each rank starts one thread for each of its CPUs{unless}."
    if job.max_nodes:
        yield f"#SBATCH --nodes={job.nodes}-{job.max_nodes}"
        yield "# The CPUs of a node: --cpus-per-task times the --ntasks-per-node of paropt run."
        yield "# With #SBATCH --ntasks-per-node, Slurm would give only the minimum of nodes."
        yield f"#SBATCH --mincpus={job.ntasks_per_node * job.cpus_per_task}"
    else:
        yield f"#SBATCH --nodes={job.nodes}"
        if job.ntasks:
            yield f"#SBATCH --ntasks={job.ntasks}"
        if words.once:  # as an active line, it would limit the --ntasks of the command line
            yield "# One rank per node, unless you enable this line or give sbatch --ntasks."
            yield f"##SBATCH --ntasks-per-node={job.ntasks_per_node}"
        elif not words.ranks_option:
            yield f"#SBATCH --ntasks-per-node={job.ntasks_per_node}"
    yield f"#SBATCH --cpus-per-task={job.cpus_per_task}"
    if job.gpus_per_node:
        yield "# Per node, not per task: a rank that sees only its own GPU cannot copy to another."
        yield f"#SBATCH --gpus-per-node={job.gpus_per_node}"
    yield f"#SBATCH --time={slurm_duration(job.seconds)}"
    if job.array:
        yield f"#SBATCH --array={job.array}"


def _site(job: Job) -> Iterator[str]:
    yield "# SITE: what your cluster asks for. A line counts if it begins with a single #."
    yield from (
        f"##SBATCH --{name}=NAME" for name in ("partition", "account") if name not in job.site
    )
    for option, value in job.site.items():
        # Slurm reads quotes in these lines as the shell does.
        yield f"#SBATCH --{option}" + (f"={shlex.quote(value)}" if value else "")


def _fixed(job: Job, words: Words) -> Iterator[str]:
    """Yield the remaining options, but none that would override one of the user."""
    lines = {
        "job-name": f"--job-name={shlex.quote(job.name)}",
        "output": f"--output={words.log}",
        "requeue": "" if "no-requeue" in job.site else "--requeue",
        "open-mode": "--open-mode=append",
        "no-kill": "--no-kill" if job.max_nodes else "",
    }
    if words.once:
        lines |= {"requeue": "--no-requeue", "open-mode": ""}
        yield "# The job never starts again, not even after a preemption or a failed node."
    else:
        outlives = "; it outlives a failed node" if job.max_nodes else ""
        yield f"# A stopped job starts again and appends to its log{outlives}."
    yield from (f"#SBATCH {line}" for name, line in lines.items() if line and name not in job.site)


def _setup(job: Job, words: Words) -> Iterator[str]:
    if words.sets_threads:
        yield from _OWN_THREADS
    if words.is_mpi4py or KINDS[job.template].command in ("optimize", "tune"):
        yield _OWN_MODELS
    yield "# SITE: what your cluster needs before Python starts, such as module load."
    if job.setup:
        yield "# shellcheck source=/dev/null"
        yield f". {shlex.quote(str(_SETUP))}  # the functions of an interactive shell"
        yield from job.setup
    elif not words.working_folder:
        yield from ("# module load python openmpi", "# source ~/paropt/bin/activate")
    if any(_EXIT_TRAP.search(line) for line in job.setup):
        yield "trap - ERR; trap : TERM USR1  # the cleanup waits until the ranks have saved"
    if words.working_folder:
        yield f"{'builtin ' if job.setup else ''}cd {words.working_folder} || exit"


def _run(job: Job, words: Words) -> Iterator[str]:
    kind = KINDS[job.template]
    cleans_up = any(_EXIT_TRAP.search(line) for line in job.setup)
    yield from words.preamble
    yield "# `paropt run` takes the place of srun. " + (
        "With exec the trap above would not run."
        if cleans_up
        else "With exec it gets the signals for this script."
    )
    if kind.reason:
        yield f"# {kind.reason}"
    start = words.paropt if cleans_up else f"exec {words.paropt}"
    supervisor = " ".join([start, "run", *_options(job, words)])
    program = words.subject
    if kind.command:
        paropt = words.paropt if job.template == "steps" else words.rank
        program = f"{paropt} {kind.command} {words.subject}"
    parts = [supervisor, _check(job, words), f"-- {program}", " ".join(_arguments(job, words))]
    parts = [part for part in parts if part]
    yield " ".join(parts) if len(" ".join(parts)) <= 100 else " \\\n  ".join(parts)


def _options(job: Job, words: Words) -> Iterator[str]:
    if words.once:
        yield "--once"
    if job.mpi:
        yield f"--mpi={shlex.quote(job.mpi)}"
    if words.ranks_option:
        yield words.ranks_option
    elif job.max_nodes:  # unless they are given to sbatch
        yield f'--ntasks-per-node="${{SLURM_NTASKS_PER_NODE:-{job.ntasks_per_node}}}"'
    if job.signal_seconds != signal_seconds(job.seconds):
        yield f"--signal-before={job.signal_seconds}"
    if job.max_restarts != MAX_RESTARTS:
        yield f"--max-restarts={job.max_restarts}"
    if option := words.option or KINDS[job.template].option:
        yield option


def _check(job: Job, words: Words) -> str:
    """Return the option by which `paropt run` checks the ranks before, or the result after."""
    if not words.folder or job.template == "experiment":  # its report lists missing runs
        return ""
    if job.template == "program":
        return "" if job.mpi == "none" else f"--check={words.folder}"
    if job.template == "tune":
        part = f"-{_ELEMENT}" if job.array and len(job.array.elements) > 1 else ""
        return f"--result={words.folder}/summary{part}.json"
    return f"--result={words.folder}{f'/{_ELEMENT}' if job.array else ''}/summary.json"


def _arguments(job: Job, words: Words) -> Iterator[str]:
    """Yield the arguments of a command of paropt that follow its configuration."""
    if job.template == "program":
        return
    if job.template == "experiment":
        yield f"--dir {words.folder} --run {_ELEMENT}"
        return
    yield "--resume"
    if job.template == "tune":  # the elements share a folder, and use the results of all
        if words.folder:
            yield f"--set tune.dir={words.folder}"
        if job.array:
            yield f"--set tune.part={_ELEMENT} --set tune.parts={words.parts}"
    elif job.array:
        yield f"--set run.dir={words.folder}/{_ELEMENT} --set run.seed={_ELEMENT}"
    elif words.folder:
        yield f"--set run.dir={words.folder}"
