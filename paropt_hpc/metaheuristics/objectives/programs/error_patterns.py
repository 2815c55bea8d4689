"""Text by which a program tells that it has failed, although it ends with status 0."""

import itertools
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.programs.output_text import (
    blocks_backwards,
    excerpt,
    lines_backwards,
)

# These fail an evaluation. A text in lower case matches any case.
COMPLAINTS = (
    "ERROR", "Error:", "FATAL", "FAILED", "fatal:", "aborted", "diverged", "giving up",
    "did not converge", "failed to converge", "not converged", "timestep too small",
    "segmentation fault", "core dumped",
)  # fmt: skip
# These count only at the best point. They match any case, and longer words that begin with them.
FAILURE_WORDS = (
    "abnormal", "abort", "diverg", "error", "exceeded", "exception", "fail", "fatal", "gave up",
    "invalid", "killed", "singular", "unable", "unconverged", "not converge", "no convergence",
    "non-convergence", "without converg", "iteration limit", "maximum iterations",
    "maximum number of iterations",
)  # fmt: skip

_LAST_LINES = 5  # of each file; a solver that recovers prints more
_WORDS = 4  # from a complaint on, by which a line is known; further ones may be a path or a choice
_COMPLAINT = re.compile(
    "|".join(rf"\b(?i:{one})" if one.islower() else rf"{one}(?![A-Z])" for one in COMPLAINTS)
)
_FAILURE_WORD = re.compile(rf"\b(?:{'|'.join(FAILURE_WORDS)})", re.IGNORECASE)
# "0 errors" and "non-fatal" deny a failure, "diverged: false" and "ERROR = 0.3" report a figure.
_DENIED = re.compile(r"(?<![\w.])(?:0|no|non|not|without)[ -]$", re.IGNORECASE)
_FIGURE = re.compile(
    r"\w*(?: (?:norm|estimate|tolerance)|[\"']? *[=:]? *(?:\d*\.\d|\d+e-|(?:0|false|none|null)\b))",
    re.IGNORECASE,
)


class Ending(NamedTuple):
    """What sounds like a failure in the last lines of an evaluation, each with its line."""

    #: by their first words, without numbers
    complaints: dict[str, str]
    words: dict[str, str]


class ErrorPatterns:
    """Checks the output of a program; see :class:`.Program` for the parameters."""

    def __init__(
        self, must_print: str | Sequence[str], must_not_print: str | Sequence[str]
    ) -> None:
        self._required = _texts("must_print", must_print)
        self._forbidden = _texts("must_not_print", must_not_print)

    def check(self, files: Sequence[Path]) -> None:
        """Raise RuntimeError if the streams and output files of a program break the user's rule."""
        for text in self._forbidden:
            if line := _line_with(text, files):
                raise RuntimeError(
                    f"the program has printed {excerpt(line)!r}, against objective.must_not_print"
                )
        for text in self._required:
            if not _line_with(text, files):
                raise RuntimeError(f"the program has not printed {text!r} (objective.must_print)")

    def ending(self, files: Sequence[Path]) -> Ending:
        """Return how these files end; with nothing if the user has a rule."""
        ending = Ending({}, {})
        for line in [] if self._required or self._forbidden else _last_lines(files):
            for found in _meant(_COMPLAINT, line)[:1]:
                words = (
                    one for one in line[found.start() :].split() if not re.search(r"[\d/]", one)
                )
                ending.complaints.setdefault(" ".join(itertools.islice(words, _WORDS)), line)
            for found in _meant(_FAILURE_WORD, line):
                ending.words.setdefault(found[0].lower(), line)
        return ending


def _meant(pattern: re.Pattern[str], line: str) -> list[re.Match[str]]:
    return [
        found
        for found in pattern.finditer(line)
        if not (_DENIED.search(line[: found.start()]) or _FIGURE.match(line, found.end()))
    ]


def _texts(key: str, given: str | Sequence[str]) -> list[str]:
    texts = [given] if isinstance(given, str) else list(given)
    if not all(text.strip() and "\n" not in text for text in texts):
        raise ConfigError(f"objective.{key} must be texts within one line, got {given!r}")
    return texts


def _line_with(text: str, files: Sequence[Path]) -> str | None:
    # A letter that the program does not print in UTF-8 must not hide a failure.
    letters = (re.escape(one) if one.isascii() else f"[{one}\ufffd]" for one in text)
    pattern = re.compile("".join(letters))
    for path in filter(Path.is_file, files):
        with path.open("rb") as file:
            for block in filter(pattern.search, blocks_backwards(file)):
                return next(filter(pattern.search, block.splitlines()), text)
    return None


def _last_lines(files: Sequence[Path]) -> list[str]:
    """Look at the end of each file: buffers hide the order in which they were written."""
    lines = []
    for path in filter(Path.is_file, files):
        with path.open("rb") as file:
            lines += [line[:1000] for line in itertools.islice(lines_backwards(file), _LAST_LINES)]
    return lines
