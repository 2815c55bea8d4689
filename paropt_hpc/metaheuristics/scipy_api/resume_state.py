"""``minimize.json``: what `minimize` has learned by evaluations that a resume does not repeat."""

import json
import logging
from pathlib import Path

from pydantic import BaseModel, NonNegativeInt

from paropt_hpc.errors import VersionError
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.file_errors import read_if_exists
from paropt_hpc.runs.formats import Format
from paropt_hpc.runs.overwrite_check import is_ours

_log = logging.getLogger(__name__)
_FORMAT = Format("minimize.json")


class ResumeState(BaseModel):
    """The content of the file, which most searches do not need."""

    #: evaluations that have shown how many objectives there are, and the calls of f among them
    discarded_evaluations: NonNegativeInt = 0
    discarded_calls: NonNegativeInt = 0
    #: the components of each constraint
    constraint_sizes: list[NonNegativeInt] = []
    #: whether an equality has held the discrete variables in place
    is_stuck: bool = False


def read_notes(folder: Path) -> ResumeState:
    """Return the notes in a run folder; a search can go on without them."""
    path = folder / _FORMAT.name
    if (content := read_if_exists(path)) is None:
        return ResumeState()
    try:
        return ResumeState(**_FORMAT.read(json.loads(content), path))
    except VersionError:
        raise
    except (ValueError, TypeError):
        _log.warning("%s is damaged and is ignored, so nfev may lack the first generation", path)
    return ResumeState()


def write_notes(folder: Path, notes: ResumeState) -> None:
    """Save the notes, unless there is nothing to note or to replace, or the file is the user's."""
    path = folder / _FORMAT.name
    if is_ours(path) or (notes != ResumeState() and not read_if_exists(path)):
        write_atomically(path, json.dumps(_FORMAT.stamped(notes.model_dump()), indent=1) + "\n")
