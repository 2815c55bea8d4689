"""Which run has written a checkpoint. It stores hashes, since arguments may be secrets.

Nothing refuses to load, since people chain jobs through one folder on purpose.
"""

import hashlib
import json
import os
import re
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

TORCH_MANIFEST = "periodic-sync.json"

_EVALUATES = re.compile(r"--eval[-_]only")
_LOG = re.compile(r"--log[-_]?(file|dir)")
_PATH = re.compile(r"/|\.[a-zA-Z]")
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


def named_files() -> dict[str, tuple[int, int]]:
    """Return the size and the time of each file that an argument names."""
    found = {}
    for word in map(_value, map(str, sys.argv[1:])):
        with suppress(OSError, ValueError):
            if Path(word).is_file():
                found[word] = (about := Path(word).stat()).st_size, about.st_mtime_ns
    return found


def outputs(writer: dict[str, Any], at_start: Mapping[str, Any]) -> list[int]:
    """Return the positions of the arguments that name a log, or a file that the script writes."""
    words, now, found = _without_switch(writer), named_files(), []
    for place, word in enumerate(words):
        name = _value(word)
        option = word.partition("=")[0] if name != word else words[place - 1] * bool(place)
        # Alone, --log may also be a setting, such as that of a logarithm.
        is_log = _LOG.fullmatch(option) or (option == "--log" and _PATH.search(name))
        if name not in now:  # it may be written later, but is no input
            is_output = bool(is_log)
        elif name in at_start and not is_log:  # somebody may edit an input meanwhile
            is_output = _is_open_to_write(name)
        else:
            is_output = now[name] != at_start.get(name) or _is_open_to_write(name)
        found += [place] * is_output
    return found


def hashed(writer: dict[str, Any], written: Collection[int] = (), salt: str = "") -> dict[str, Any]:
    """Return what a manifest says of a writer: no argument and no path, by default a new salt."""
    salt = salt or uuid4().hex

    def digest(value: object) -> str:
        return hashlib.sha256(json.dumps([salt, value]).encode()).hexdigest()[:32]

    words = enumerate(_without_switch(writer))
    inputs = [word.removesuffix(_value(word)) if i in written else word for i, word in words]
    script, *arguments = writer["command"]
    return {
        "script": Path(script).name,
        "salt": salt,
        "arguments": digest(arguments),
        "outputs": sorted(written),
        "inputs": digest(inputs),
        "places": [digest(place) for place in writer["places"]],
        "element": writer["element"],
    }


def other_run(saved: Any, own: dict[str, Any]) -> str:
    """Describe the `saved` writer if that is another run; an unknown one is not."""
    match saved:
        case {"command": [str(), *_], "places": list(), "element": _}:  # as 0.11.0 has stored it
            return other_run(hashed(saved), own)
        case {"script": str(script), "salt": str(salt), "places": list(places), "element": element}:
            own = hashed(own, salt=salt)
            text = f"`{script}`"
            is_same_name = script == own["script"]
            if is_same_name and not any(place in places for place in own["places"]):
                text += " in another place"
            elif is_same_name and saved.get("arguments") != own["arguments"]:
                text += " with other arguments"
            elif is_same_name and element == own["element"]:
                return ""
            return text + (f", element {element} of a job array" if element else "")
    return ""


def only_looks(saved: Any, own: dict[str, Any], written: Collection[int]) -> bool:
    """Return whether `own` is the `saved` run, but for ``--eval-only`` and its `written` files.

    Any other argument may be a setting of a sweep, since nothing shows what it would have done.
    """
    saved = hashed(saved) if "command" in saved else saved
    script, words = own["command"][0], _without_switch(own)
    options = {i - 1 for i in written if i and words[i - 1].startswith("-") and "=" not in words[i]}
    rest = [word for i, word in enumerate(words) if i not in {*written, *options}]
    salt, masked = saved["salt"], saved.get("outputs", ())
    if other_run(saved | {"arguments": hashed(own, salt=salt)["arguments"]}, own):
        return False  # another script, or another element of a job array
    for arguments in words, rest:
        now = hashed(own | {"command": [script, *arguments]}, masked, salt)
        is_bare = not arguments and words != own["command"][1:]
        if is_bare or any(now[key] == saved.get(key) for key in ("arguments", "inputs")):
            return True
    return False


def _without_switch(writer: dict[str, Any]) -> list[str]:
    return [word for word in writer["command"][1:] if not _EVALUATES.fullmatch(word)]


def _value(word: str) -> str:
    return word.partition("=")[2] or word


def _is_open_to_write(name: str) -> bool:
    for link in Path("/proc/self/fd").glob("*"):
        with suppress(OSError):  # the mode of such a link is that of its descriptor
            if link.lstat().st_mode & 0o600 == 0o200 and link.samefile(name):
                return True
    return False
