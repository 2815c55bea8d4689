"""Reads options of sbatch and srun: from a command line, and from the head of a batch script."""

import shlex
from collections.abc import Iterable

SHORT = {
    "A": "account", "a": "array", "B": "extra-node-info", "b": "begin", "C": "constraint",
    "c": "cpus-per-task", "D": "chdir", "d": "dependency", "e": "error", "F": "nodefile",
    "G": "gpus", "H": "hold", "i": "input", "J": "job-name", "k": "no-kill", "L": "licenses",
    "M": "clusters", "m": "distribution", "N": "nodes", "n": "ntasks", "O": "overcommit",
    "o": "output", "p": "partition", "q": "qos", "S": "core-spec", "s": "oversubscribe",
    "t": "time", "W": "wait", "w": "nodelist", "x": "exclude", "K": "kill-on-bad-exit",
}  # fmt: skip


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
