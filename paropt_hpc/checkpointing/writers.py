"""Which run has written a checkpoint, and a safe place for that of another one.

Nothing is refused, since people chain jobs through one folder on purpose.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from uuid import uuid4

from paropt_hpc._deprecation import logger
from paropt_hpc.errors import DataError

KEPT = "other-run"  # the subfolder with the latest checkpoint of another run
TORCH_MANIFEST = "periodic-sync.json"

_ELEMENTS = "SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "LSB_JOBINDEX", "SGE_TASK_ID"
_NO_ELEMENT = {"LSB_JOBINDEX": "0", "SGE_TASK_ID": "undefined"}  # outside a job array


def this_writer(folder: Path) -> dict[str, Any]:
    """Return the script, its arguments and the element of its job array, for a manifest."""
    script, *arguments = [str(word) for word in sys.argv] or [""]
    if script == "-c":
        code = sys.orig_argv[-len(arguments) - 1 :][:1]
        arguments = [*code, *arguments]
    places = [script]
    if file := getattr(sys.modules.get("__main__"), "__file__", None):
        # A script stays the same if either the folder moves, or both do.
        path = Path(file).resolve()
        places = [str(path), os.path.relpath(path, folder.resolve())]
    elements = (
        os.environ[name]
        for name in _ELEMENTS
        if os.environ.get(name) not in (None, _NO_ELEMENT.get(name))
    )
    return {"command": [script, *arguments], "places": places, "element": next(elements, "")}


def other_command(saved: Any, own: dict[str, Any]) -> str:
    """Return the command of the `saved` writer if that is another run; an unknown one is not."""
    match saved:
        case {"command": [str(script), *arguments], "places": list(places), "element": element}:
            is_same_file = any(place in places for place in own["places"])
            is_same_name = Path(script).name == Path(own["command"][0]).name
            is_same_task = (arguments, element) == (own["command"][1:], own["element"])
            if not (is_same_file and is_same_name and is_same_task):
                command = shlex.join(["python", script, *map(str, arguments)])
                return f"`{command}`" + (f", element {element} of a job array" if element else "")
    return ""


def warn_of_other_run(folder: object, saved: Any, own: dict[str, Any]) -> None:
    """Warn if this run resumes what another has written."""
    if command := other_command(saved, own):
        logger(__name__).warning(
            "paropt: the checkpoint in %s is that of another run, %s; use another folder to start "
            "afresh. If this run saves, that checkpoint stays in %s",
            folder,
            command,
            Path(str(folder), KEPT),
        )


def warn_of_other_class(folder: object, name: str) -> None:
    """Warn of a checkpoint that only the class with this name loads."""
    logger(__name__).warning(
        "paropt: %s has a checkpoint of %s, which this class neither loads nor removes; resume "
        "with that class, or use another folder",
        folder,
        name,
    )


def keep(folder: Path, names: Iterable[str]) -> None:
    """Make these entries of `folder` the content of its subfolder `KEPT`; they also stay."""
    temporary = folder / f".{KEPT}-{uuid4().hex}"
    try:
        (temporary / "new").mkdir(parents=True)
        for name in names:
            if (folder / name).is_dir():
                shutil.copytree(folder / name, temporary / "new" / name, copy_function=_link)
            else:
                _link(folder / name, temporary / "new" / name)
        if (folder / KEPT).exists():
            (folder / KEPT).rename(temporary / "old")
        (temporary / "new").rename(folder / KEPT)
    except OSError as error:
        raise DataError(
            f"cannot keep another run's checkpoint in {folder / KEPT}: {error}; make room there, "
            "or use another folder"
        ) from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _link(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # not every file system has hard links
        shutil.copyfile(source, target)
