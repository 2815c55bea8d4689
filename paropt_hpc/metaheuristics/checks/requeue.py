"""``job-checks.json``: lets a requeued job skip the checks, if nothing has changed since then.

An evaluation may take a good part of a job's time limit. What a function or a program reads is
unknown, so all files count that its code, its arguments or its scripts name. A false alarm costs
only the checks.
"""

import json
import os
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from paropt_hpc.metaheuristics.checks.dependencies import (
    MAX_FILES,
    checksum,
    inputs,
    reachable,
    signature,
)
from paropt_hpc.runs import write_atomically
from paropt_hpc.runs.formats import Format

_FORMAT = Format("job-checks.json")


class JobChecks:
    """The checks that earlier starts of this Slurm job have made for one part of a search; local.

    `sources` are the objective, its data and its settings. `scripts` name a program and its files,
    whose own words may name further ones.
    """

    def __init__(
        self, folder: Path, part: int, sources: Sequence[Any], scripts: Iterable[str]
    ) -> None:
        self._path = folder / (f"job-checks-{part}.json" if part else _FORMAT.name)
        arguments = [word for word in sys.argv[1:] if word != "--resume"]
        found = [*reachable(*sources, arguments, is_whole=True)]
        self._job = {"job": os.environ["SLURM_JOB_ID"], "code": checksum(found)}
        # After the loss of a node, `paropt run` starts the program again without a requeue.
        self._start = [os.environ.get(f"SLURM_{one}") for one in ("RESTART_COUNT", "JOB_NODELIST")]
        names = [one for one in found if isinstance(one, str)]
        files = [*islice(inputs(names, scripts, folder), MAX_FILES + 1)]
        self._is_complete = len(files) <= MAX_FILES
        # An empty file is rather a log that the objective is about to write.
        self._files = {str(one): mark for one in files if (mark := signature(one))}

    def passed(self) -> dict[str, Any] | None:
        """Return what `save` has got before a requeue; None if anything has changed."""
        with suppress(OSError, ValueError, LookupError, TypeError):
            stored = _FORMAT.read(json.loads(self._path.read_bytes()), self._path)
            is_requeued = self._job.items() <= stored.items() and stored["start"] != self._start
            files = dict(stored["files"]).items()
            if is_requeued and all(signature(Path(name)) == mark for name, mark in files):
                return dict(stored["results"])
        return None

    def save(self, results: dict[str, Any]) -> None:
        """Note that the checks have passed, with their results as JSON values."""
        if not self._is_complete:
            self._path.unlink(missing_ok=True)
            return
        content = self._job | {"start": self._start, "files": self._files, "results": results}
        write_atomically(self._path, json.dumps(_FORMAT.stamped(content), indent=1) + "\n")
