"""Which run has written a checkpoint. It stores hashes, since arguments may be secrets.

Nothing refuses to load, since people chain jobs through one folder on purpose.
"""

import hashlib
import json
import os
import sys
from pathlib import Path
from typing import Any
from uuid import uuid4

TORCH_MANIFEST = "periodic-sync.json"

_OTHER_ARGUMENTS = " with other arguments"
_ELEMENTS = "SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "LSB_JOBINDEX", "SGE_TASK_ID"
_NO_ELEMENT = {"LSB_JOBINDEX": "0", "SGE_TASK_ID": "undefined"}  # outside a job array


def this_writer(folder: Path) -> dict[str, Any]:
    """Return the script, its arguments and the element of its job array; store it `hashed`."""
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


def hashed(writer: dict[str, Any], salt: str = "") -> dict[str, Any]:
    """Return what a manifest says of a writer: no argument and no path, by default a new salt."""
    salt = salt or uuid4().hex

    def digest(value: object) -> str:
        return hashlib.sha256(json.dumps([salt, value]).encode()).hexdigest()[:32]

    script, *arguments = writer["command"]
    return {
        "script": Path(script).name,
        "salt": salt,
        "arguments": digest(arguments),
        "places": [digest(place) for place in writer["places"]],
        "element": writer["element"],
    }


def other_run(saved: Any, own: dict[str, Any]) -> str:
    """Describe the `saved` writer if that is another run; an unknown one is not."""
    match saved:
        case {"command": [str(), *_], "places": list(), "element": _}:  # as 0.11.0 has stored it
            return other_run(hashed(saved), own)
        case {"script": str(script), "salt": str(salt), "places": list(places), "element": element}:
            own = hashed(own, salt)
            text = f"`{script}`"
            is_same_name = script == own["script"]
            if is_same_name and not any(place in places for place in own["places"]):
                text += " in another place"
            elif is_same_name and saved.get("arguments") != own["arguments"]:
                text += _OTHER_ARGUMENTS
            elif is_same_name and element == own["element"]:
                return ""
            return text + (f", element {element} of a job array" if element else "")
    return ""


def has_other_arguments(saved: Any, own: dict[str, Any]) -> bool:
    """Return whether the `saved` writer is this very script, but with other arguments."""
    return _OTHER_ARGUMENTS in other_run(saved, own)
