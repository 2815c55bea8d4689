"""Reads what Linux shows in /proc and /sys. A site may hide any of it, and a process may end."""

import os
from contextlib import suppress
from pathlib import Path


def read(path: str | Path) -> str:
    """Return the text of a file; empty if there is none, or it refuses to be read."""
    with suppress(OSError):
        return os.fsdecode(Path(path).read_bytes())
    return ""


def of_process(pid: int | str, name: str) -> str:
    """Return a file that describes a process; empty if `pid` is no number."""
    return read(f"/proc/{pid}/{name}") if str(pid).isdecimal() else ""


def parent_of(pid: int | str) -> int:
    """Return the parent of a process, or 0."""
    fields = of_process(pid, "stat").rpartition(")")[2].split()
    return int(fields[1]) if fields else 0
