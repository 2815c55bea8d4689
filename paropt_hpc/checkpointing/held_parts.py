"""The files of a checkpoint, held open so that they stay readable after a job has removed them."""

import resource
from contextlib import suppress
from functools import partial
from pathlib import Path

from paropt_hpc.checkpointing.open_files import OpenFiles
from paropt_hpc.checkpointing.parts import RankFiles


class HeldFiles(RankFiles):
    """Opens the files of all ranks at once, and closes them when it is collected; local."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, OpenFiles(), revisited=())
        for rank in range(_room_for(self.run().ranks)):
            self._reading(path := self._path(rank), partial(self._files.pin, path))


def _room_for(files: int) -> int:
    """Return how many may stay open. The usual soft limit is less than a large job has ranks."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or files <= soft // 4:
        return files
    raised = soft + files if hard == resource.RLIM_INFINITY else min(soft + files, hard)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
    return min(files, resource.getrlimit(resource.RLIMIT_NOFILE)[0] - soft // 2)
