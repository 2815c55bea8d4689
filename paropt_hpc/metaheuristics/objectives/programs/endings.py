"""Tells a complaint from a line that a program always prints, by comparing its evaluations.

The first evaluations have none to be compared with. If one of them complains, the program runs at a
few random points, until one lacks the line. Ranks and later starts share these samples by a file.
"""

import json
import logging
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paropt_hpc._util import nfs
from paropt_hpc.metaheuristics.objectives.programs.error_patterns import Ending
from paropt_hpc.metaheuristics.objectives.programs.output_text import excerpt

_log = logging.getLogger(__name__)
SAMPLES = 5  # random points that must print a complaint too
_FIRST = 10  # evaluations of a process that are not yet drawn to a false minimum
_REMEDY = "tell failures by objective.must_print or must_not_print"


class Counts(NamedTuple):
    """How many evaluations there were, under the key "", and how many had each text."""

    complaints: dict[str, int]
    words: dict[str, int]
    first_words: dict[str, int]


class Endings:
    """The endings of a program's evaluations in this process; any thread may call it."""

    def __init__(self, folder: Path | None) -> None:
        self._file = None if folder is None else folder / ".samples.jsonl"
        self._lock = threading.Lock()
        self._complaints, self._words, self._first = Counter[str](), Counter[str](), Counter[str]()
        self._samples: list[list[str] | None] = []  # their complaints; None for another failure
        #: the complaints that have failed no evaluation
        self.accepted: set[str] = set()
        #: by point, the endings of successes that sound like a failure
        self.suspects: dict[bytes, Ending] = {}

    def forget_samples(self) -> None:
        """Remove the samples of another search."""
        if self._file is not None:
            self._file.unlink(missing_ok=True)

    def judge(
        self, point: bytes, ending: Ending, sample: Callable[[], Ending | None] | None
    ) -> None:
        """Count an ending; raise RuntimeError for a complaint that another evaluation lacks."""
        with self._lock:
            self._complaints.update(["", *ending.complaints])
        for text, line in ending.complaints.items():
            if not self._is_usual(text, sample):
                raise complaint_error(line)
        with self._lock:
            for text in ending.complaints.keys() - self.accepted:
                self.accepted.add(text)
                line = excerpt(ending.complaints[text])
                _log.warning(
                    "the program has ended with %r; it fails no evaluation while all print it",
                    line,
                )
            self._words.update(["", *ending.words])
            if self._first[""] < _FIRST:
                self._first.update(["", *ending.words])
            if ending.words or ending.complaints:
                self.suspects[point] = ending

    def _is_usual(self, text: str, sample: Callable[[], Ending | None] | None) -> bool:
        while self._complaints[text] == self._complaints[""]:
            samples = self._samples if len(self._samples) >= SAMPLES else self._shared_samples()
            if any(one is not None and text not in one for one in samples):
                return False
            if sample is None or len(samples) >= SAMPLES:
                return True
            self._add_sample(sample())
        return False

    def _shared_samples(self) -> list[list[str] | None]:
        if self._file is not None:
            nfs.refresh(self._file)
            with suppress(OSError, ValueError):  # not written yet, or just being written
                shared = [*map(json.loads, self._file.read_bytes().splitlines())]
                self._samples = max(self._samples, shared, key=len)
        return self._samples

    def _add_sample(self, ending: Ending | None) -> None:
        complaints = None if ending is None else [*ending.complaints]
        with self._lock:
            self._samples.append(complaints)
            if ending is not None:
                self._complaints.update(["", *ending.complaints])
        if self._file is not None:
            with suppress(OSError), self._file.open("a") as file:
                file.write(json.dumps(complaints) + "\n")

    def counts(self) -> Counts:
        """Return what the evaluations so far have ended with."""
        return Counts(dict(self._complaints), dict(self._words), dict(self._first))


def complaint_error(line: str) -> RuntimeError:
    """Return the failure of an evaluation that has ended with a line."""
    return RuntimeError(
        f"the program has ended with {excerpt(line)!r}; if that is no failure, {_REMEDY}"
    )


def flaw_of(winner: Ending, ranks: list[Counts], own: int) -> str | None:
    """Return why the ending of the best point, which has `own` evaluations, makes it no result."""
    complaints, words, first = (
        sum(map(Counter, one), Counter[str]()) for one in zip(*ranks, strict=True)
    )
    lines = [line for text, line in winner.complaints.items() if complaints[text] < complaints[""]]
    # A false minimum attracts the search, so that most of the later evaluations have the word.
    lines += [
        line
        for word, line in winner.words.items()
        if any(one[""] - one[word] > max(0, one[word] - own) for one in (words, first))
    ]
    if not lines:
        return None
    return (
        f"at the best point the program has ended with {excerpt(lines[0])!r}, unlike at other "
        f"points, so its value may be that of a failure; {_REMEDY}"
    )
