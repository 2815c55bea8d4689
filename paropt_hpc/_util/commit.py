"""What this installation was built from. setup.py runs this file, so it stands alone."""

import functools
import hashlib
import subprocess
from pathlib import Path

_PACKAGE = Path(__file__).resolve().parents[1]
_SOURCES = ("paropt_hpc", "csrc", "_paropt_torch.py", "setup.py", "pyproject.toml")
_DIGITS = 7


@functools.cache
def commit() -> str:
    """Return the short hash, with ``+changes`` if the source differed from it; empty if unknown.

    A build, an sdist and ``git archive`` write it to ``_commit.txt``; in a clone git knows it.
    """
    file = _PACKAGE / "_commit.txt"
    recorded = file.read_text().strip() if file.exists() else ""
    if recorded.startswith("$"):
        recorded = _of_clone(_PACKAGE.parent)
    digits, plus, rest = recorded.partition("+")
    return digits[:_DIGITS] + plus + rest


def with_commit(version: str) -> str:
    """Return a version, followed by the commit if that is known."""
    return f"{version} (commit {commit()})" if commit() else version


def native_digest(root: Path) -> str:
    """Return a hash of the files of a clone from which its modules are compiled."""
    kinds, digest = (".cpp", ".hpp", ".cu", ".cuh"), hashlib.sha256()
    sources = sorted(file for file in root.glob("csrc/**/[!.]*") if file.suffix in kinds)
    for file in root / "setup.py", *sources:
        digest.update(b"%b\0%b\0" % (bytes(file.relative_to(root)), file.read_bytes()))
    return digest.hexdigest()


def _of_clone(root: Path) -> str:
    if not (root / ".git").exists():  # git would answer for a repository further up
        return ""
    try:
        head, changes = (
            subprocess.check_output(["git", *words], cwd=root, stderr=subprocess.DEVNULL, text=True)
            for words in (
                ["rev-parse", "HEAD"],
                ["--no-optional-locks", "status", "--porcelain", "--", *_SOURCES],
            )
        )
    except (OSError, subprocess.CalledProcessError):
        return ""
    return head.strip() + ("+changes" if changes else "")
