"""Reads options of sbatch and srun from a command line, the environment or a batch script."""

import re
import shlex
from collections.abc import Iterable, Mapping

from paropt_hpc.cluster.job import Job
from paropt_hpc.errors import ConfigError

SHORT = {
    "A": "account", "a": "array", "B": "extra-node-info", "b": "begin", "C": "constraint",
    "c": "cpus-per-task", "D": "chdir", "d": "dependency", "e": "error", "F": "nodefile",
    "G": "gpus", "H": "hold", "i": "input", "J": "job-name", "k": "no-kill", "L": "licenses",
    "M": "clusters", "m": "distribution", "N": "nodes", "n": "ntasks", "O": "overcommit",
    "o": "output", "p": "partition", "q": "qos", "S": "core-spec", "s": "oversubscribe",
    "t": "time", "W": "wait", "w": "nodelist", "x": "exclude", "K": "kill-on-bad-exit",
}  # fmt: skip

# The script depends on these, so they are set by an option of `paropt submit`.
_OWN = {name: name for name in ("array", "cpus-per-task", "nodes", "ntasks-per-node", "time")} | {
    "ntasks": "ntasks-per-node",
    "no-kill": "nodes MIN-MAX",
    "signal": "signal-before",
    "test-only": "dry-run",
    "wait": "follow",
}
# Variables that are not named after their option.
_VARIABLES = {"array": "ARRAY_INX", "mem": "MEM_PER_NODE", "time": "TIMELIMIT"}
# Set by users and sites, not by the job in which this process may run.
_INPUTS = re.compile(r"SLURM_(CONF.*|CLUSTERS|HINT|JWT|UMASK|DEBUG_FLAGS|EXIT_ERROR|TIME_FORMAT)")


def long_options(words: Iterable[str]) -> dict[str, str]:
    """Return the values of options by long name, empty for a switch; Slurm judges their sense."""
    options: dict[str, str] = {}
    lacks_value = ""
    for word in words:
        if not word.startswith("-"):
            options |= {lacks_value: word} if lacks_value else {}
            lacks_value = ""
            continue
        if word.startswith("--"):
            name, _, value = word[2:].partition("=")
        else:
            name, value = SHORT.get(word[1:2], word[1:2]), word[2:]
        options[name], lacks_value = value, "" if value else name
    return options


def directives(script: str) -> dict[str, str]:
    """Return the options of the ``#SBATCH`` lines; like sbatch it stops at the first command."""
    words: list[str] = []
    for line in script.split("\n"):
        if line.startswith("#SBATCH"):
            rest = line.removeprefix("#SBATCH")
            try:
                words += shlex.split(rest, comments=True)
            except ValueError:
                words += rest.split()
        elif line.strip() and not line.lstrip().startswith("#"):
            break
    return long_options(words)


def parse_nodes(text: str) -> tuple[int, int | None]:
    """Read ``4`` or ``2-4``; return the minimum, and the maximum if it is larger."""
    match = re.fullmatch(r"([+-]?\d+)(?:-(\d+))?", text.strip())
    if match is None or int(match[2] or match[1]) < int(match[1]):
        raise ConfigError(f"--nodes must be a number, or a rising range such as 2-4, got {text!r}")
    least, most = int(match[1]), int(match[2] or match[1])
    return least, most if most > least else None


def parse_options(texts: Iterable[str]) -> dict[str, str]:
    """Read options as sbatch takes them; return their values by long name, empty for a switch."""
    options: dict[str, str] = {}
    for text in texts:
        lacks_value = None
        for word in _words(text):
            if lacks_value and not word.startswith("-"):
                options[lacks_value], lacks_value = word, None
            else:
                name, value = _option(word, text)
                options[name], lacks_value = value, None if value else name
    return options


def _words(text: str) -> list[str]:
    if "\n" in text or "\r" in text:
        raise ConfigError(f"--sbatch must be one line, got {text!r}")
    try:
        return shlex.split(text if text.lstrip().startswith("-") else f"--{text}")
    except ValueError:
        raise ConfigError(f"--sbatch {text!r} has an open quote; close it") from None


def _option(word: str, text: str) -> tuple[str, str]:
    if word.startswith("-") and word[1:2] in SHORT:
        word = f"--{SHORT[word[1]]}={word[2:]}"
    match = re.fullmatch(r"--([a-z][\w-]*)(?:=(.*))?", word)
    if match is None:
        raise ConfigError(
            f"--sbatch {text!r}: expected an option such as --reservation=NAME, got {word!r}; "
            "put a value with spaces in quotes of its own"
        )
    if match[1] in _OWN:
        raise ConfigError(f"--sbatch {text!r}: use paropt submit --{_OWN[match[1]]} for this")
    return match[1], match[2] or ""


def environment(job: Job, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for sbatch, whose variables would override the lines of the script.

    Those stay out that contradict the command line, or describe a job around this process.
    """
    given = {*_OWN, *job.site, *(["gpus-per-node"] if job.gpus_per_node else [])}
    given |= {"open-mode", *(["no-requeue"] if job.max_nodes else [])}  # restarts rely on these
    if given & (memory := {"mem", "mem-per-cpu", "mem-per-gpu"}):
        given |= memory  # they exclude each other
    dropped = {f"SBATCH_{_VARIABLES.get(name, name.upper().replace('-', '_'))}" for name in given}
    dropped |= {f"SLURM_{name.upper()}" for name in given & {"clusters", "hint"}}
    leftovers = ("SLURM_", "SRUN_", "PMI_", "PMIX_") if "SLURM_JOB_ID" in environ else ()
    return {
        name: value
        for name, value in environ.items()
        if name not in dropped and (not name.startswith(leftovers) or _INPUTS.fullmatch(name))
    }
