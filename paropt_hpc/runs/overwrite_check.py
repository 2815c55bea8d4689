"""Tells the files that we have written into a run folder from a user's files of the same name.

The content decides, so the answer also holds for folders of earlier releases, and after a crash.
"""

import re
import zipfile
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path

from paropt_hpc.errors import UsedFolderError
from paropt_hpc.runs.file_errors import is_file, raising_os_errors, retrying, status
from paropt_hpc.runs.files import remove

PLOTS = "loss", "convergence", "evaluations", "fit"
#: the keyword and the text of the PNG chunk that marks our plots
PLOT_MARK = "Source", "paropt-hpc"
_HEAD = 1 << 16  # bytes that decide

# What the start of each file matches.
_SIGNS = {
    "config.toml": rb"# paropt-hpc run folder|(?=.*\noverwrite = )(?=.*\n# \w+ is not set\n)",
    "objective.json": rb'.*"objective\.function"',
    "metrics*.jsonl": rb'\{"epoch": \d+, "step": [^\n]*"comm_s"|\{"generation": [^\n]*"median_f"',
    "summary*.json": rb'(?=.*"ranks": )(?=.*"(comm_share|best_f)": )',
    "evaluations*.csv": rb"number,[^\n]*,status,cause,seconds\r?\n",
    "residuals.csv": rb"quantity,x,measured,simulated,difference,uncertainty\r?\n",
    "simulated.jsonl": rb'\n\{"number": ',
    "migration.jsonl": rb'\{("version": \d+, )?"rounds": ',
    "defaults.json": rb'\{\s*(\}|"version": \d+\s*\}|("version": \d+,\s*)?"\w+\.\w+": )',
    "minimize.json": rb'.*"discarded_calls": ',
    "report.md": rb"# [^\n]*\n\nThe target is a .*\n## What it means\n",
    "report.html": rb"<!doctype html>.*The target is a [^\n]* Figures are medians",
    "job*.sbatch": rb".*Written by `paropt submit`",
    "job*.json": rb'\{\s*"job_id": ',
    "*.png": rb"\x89PNG.*?tEXt" + "\0".join(PLOT_MARK).encode(),
}
# What suffices in the folder of a run, whose files may be damaged, or saved by a spreadsheet.
_SIGNS_IN_RUN = {
    "metrics*.jsonl": rb"",
    "summary*.json": rb"",
    "evaluations*.csv": rb"(?=.*number)(?=.*status)",
    "simulated.jsonl": rb"\n",
    "minimize.json": rb'\{\s*("version"|$)',
}


def head(path: Path) -> bytes:
    """Return the start of a file."""

    def read() -> bytes:
        with path.open("rb") as file:
            return file.read(_HEAD)

    return retrying(read, path)


def is_ours(path: Path) -> bool:
    """Return whether a path is a file that a run has written."""
    if not is_file(path):
        return False
    if path.suffix == ".npz":
        return retrying(lambda: _is_model(path), path)
    start = head(path).removeprefix(b"\xef\xbb\xbf")
    if _matches(_SIGNS, path, start):
        return True
    text = start.replace(b"\0", b"")  # of UTF-16
    return _matches(_SIGNS_IN_RUN, path, text) and is_of_run(path.parent)


def is_of_run(folder: Path) -> bool:
    """Return whether a training or a search has begun in a folder."""
    return is_ours(folder / "config.toml") or is_ours(folder / "objective.json")


def refuse_foreign(folder: Path, names: Iterable[str], setting: str = "run.dir") -> None:
    """Raise UsedFolderError if a file that is to be written is the user's, and is not empty."""
    for path in (folder / name for name in names):
        if (found := status(path)) is not None and found.st_size and not is_ours(path):
            raise UsedFolderError(
                f"{path} is not a result of ours, but would be replaced by one; move it, or name "
                f"another {setting}"
            )


def remove_own(folder: Path, names: Iterable[str]) -> None:
    """Remove the files with these names that a run has written."""
    for path in (folder / name for name in names):
        if is_ours(path):
            remove(path)


def plot_names(*plots: str) -> list[str]:
    """Return the usual file name of each plot, and the one for when the user has taken that."""
    return [name for plot in plots for name in (f"{plot}.png", f"{plot}-paropt.png")]


def _matches(signs: dict[str, bytes], path: Path, start: bytes) -> bool:
    found = (sign for pattern, sign in signs.items() if fnmatchcase(path.name, pattern))
    return any(re.match(sign, start, re.DOTALL) for sign in found)


def _is_model(path: Path) -> bool:
    with path.open("rb") as file:
        try:
            with raising_os_errors():
                return "about/config.npy" in zipfile.ZipFile(file).namelist()
        except zipfile.BadZipFile:
            return False
