"""Check the tables of docs/reference/environment.md against the source.

The meanings are written in the page, since a variable has no one place in the source. The names
are checked: those in the first column of its tables, where ``*`` stands for any text.
"""

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

SCRIPTS = ("setup.py", "_paropt_torch.py", "paropt_hpc/**/*.py", "paropt_hpc/**/*.bash")
NATIVE = ("csrc/**/*.?pp", "csrc/**/*.cu", "csrc/**/*.cuh")
OURS = re.compile(r"\bPAROPT_[A-Z0-9_]+\b(?!\{)")
# In C++ most names with our prefix are macros, so there only this pattern counts.
READ = re.compile(
    r'(?:environ(?:\.get\(|\.setdefault\(|\[)|getenv\(|envvar=)"([A-Z]\w+)"'
    r'|"([A-Z]\w+)" (?:not )?in [\w.]*environ\b'
)
# Set by launchers, by other libraries or by our own processes, so users need no row for them.
UNLISTED = (
    "OMPI_COMM_WORLD_*", "SLURM_*", "SLURMD_NODENAME", "TORCHELASTIC_RUN_ID",
    "MPI4PY_RC_INITIALIZE", "PAROPT_REQUEUES", "PAROPT_ABORT_RECORD", "PAROPT_STANDBY",
    "PAROPT_RECORDS",
    "PAROPT_NODE_IS_LOST", "PAROPT_STEP_HOSTS", "PAROPT_RANKS", "PAROPT_FIXED_NODES",
    "PAROPT_SET_NETMOD", "ENVIRONMENT", "MPI_LOCALRANKID", "PMI_ID",
    "PMI_JOBID", "PMI_SIZE", "PALS_RANKID",
)  # fmt: skip


def check(page: str, root: Path) -> None:
    """Raise ValueError if the page lacks a variable of the source, or has one of ours too many."""
    cells = re.findall(r"^\|([^|]*)\|", page, flags=re.MULTILINE)
    listed = {name for cell in cells for name in re.findall(r"`([A-Z][\w*]+)`", cell)}
    used = set(variables(root))
    patterns = [name for name in listed if not name.startswith("PAROPT_")]
    known = (*patterns, *UNLISTED)
    missing = {name for name in used - listed if not any(fnmatchcase(name, p) for p in known)}
    unused = listed - used - {*patterns}
    faults = [f"the source uses {name}, so add a row for it" for name in sorted(missing)]
    faults += [f"the source does not use {name}, so remove its row" for name in sorted(unused)]
    if faults:
        raise ValueError("; ".join(faults))


def variables(root: Path) -> Iterator[str]:
    """Yield the variables that the source reads by name, and all of ours that it mentions."""
    for pattern in SCRIPTS + NATIVE:
        for path in root.glob(pattern):
            text = path.read_text(encoding="utf-8")
            yield from map("".join, READ.findall(text))
            if pattern in SCRIPTS:
                yield from OURS.findall(text)
