"""The compiled modules of the installation, for a source folder that hides it.

Python looks in the folder of a script first. So a script in the root of a clone imports the
sources, where ``pip install .`` has left no compiled modules.
"""

import functools
import os
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from paropt_hpc._util import launcher_env
from paropt_hpc._util.commit import native_digest
from paropt_hpc.errors import install_hint

_PACKAGE = Path(__file__).parents[1]
_COMPILED = {f"paropt_hpc.{name}" for name in ("_native", "_mpi", "_cuda", "_abi")}


class Finder:
    """Find the compiled modules in an installation that was built from this folder's sources."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return the spec of a compiled module; None for any other."""
        if name not in _COMPILED:
            return None
        if why_unused() and os.environ.get("PAROPT_BACKEND") not in ("native", "reference"):
            _announce()
        return PathFinder.find_spec(name, _search()[0])


def why_unused() -> str:
    """Return cause and remedy if this is a source folder that no compiled modules fit."""
    return _search()[1]


@functools.cache
def _search() -> tuple[list[str], str]:
    """Return the folder of a fitting installation as a search path, or why there is none."""
    if _is_built(_PACKAGE) or not (_PACKAGE.parent / "csrc").is_dir():
        return [], ""
    found = [*filter(_is_built, (Path(folder, "paropt_hpc") for folder in sys.path))]
    for package in found:
        with suppress(OSError):
            if (package / "_native.sha256").read_text() == native_digest(_PACKAGE.parent):
                return [str(package)], ""
    if not found:
        return [], f"the source folder {_PACKAGE} has no compiled modules; run {install_hint()}"
    return [], (
        f"the source folder {_PACKAGE} hides the installation in {found[0].parent}, which was "
        f"built from other sources; move your script out of the clone, or run {install_hint()}"
    )


def _is_built(package: Path) -> bool:
    return PathFinder.find_spec("_native", [str(package)]) is not None


@functools.cache
def _announce() -> None:
    """Print once per job, without starting MPI."""
    if not launcher_env.rank(os.environ):
        print(f"paropt: slower Python code is used, since {why_unused()}", file=sys.stderr)
