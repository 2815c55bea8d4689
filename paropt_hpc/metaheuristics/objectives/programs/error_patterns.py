"""Text by which a program tells that it has failed, although it ends with status 0."""

import itertools
import re
from collections.abc import Sequence
from pathlib import Path

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.programs.output_text import (
    blocks_backwards,
    excerpt,
    lines_backwards,
)

_LAST_LINES = 5  # of each file; a solver that recovers prints more
_NUMBER = r"[-+]?\.?\d[-+.\deEdD]*+"
_REAL = rf"(?=[-+]?\d*(?:\.\d|\d[eEdD][-+]?\d)){_NUMBER}"
# Parts of a line that only sound like a complaint: "0 errors", "diverged: false", "L2 error: 0.3".
_HARMLESS = re.compile(
    r"(?i:\b(?:no|not|0|zero|without|non|never|nothing)[ -]"
    r"(?:(?:fatal )?errors?|fatal|diverged|aborted)\b"
    r"|\b(?:no|0|zero|none) (?:of \w+ )?(?:\w+ ){0,2}?(?:diverged|aborted|failed|not converged?)\b"
    r"|(?:error|fatal|diverged|aborted|failed|not converged)(?: \w+)?[\"']? *[=:] *"
    r"(?:0(?![.\w])(?! +(?!errors)\w)|(?:none|null|false|no|n/a|ok|success)\b(?! +\w))"
    r"|\b(?:mean|average|max|maximum|rms|squared|relative|absolute|L[12]) error"
    r"|\bfatal (?!error|signal|exception)\w+ *[=:] *\d)"
    # A figure, unless it is a code, or counts what has gone wrong.
    rf"|(?i:error)(?!: \d+(?: +[A-Za-z]+){{2}}) *: *"
    rf"(?:[<~±$(\[]|\+/-|[\w.]+\()*+ *{_NUMBER}(?!\w*:)"
    # What lies between the word and its figure may still be a complaint.
    rf"|(?:ERROR|Error)(?! (?i:code|status)\b| (?i:at t(?:ime)?) *= *{_NUMBER}(?! *[:=]| is))"
    rf"(?=[^:=]*+[=:] *{_NUMBER}(?: *\S{{1,8}})?\s*$"
    rf"|(?:[^:]{{0,60}}?(?:[=:]| is)|(?: +\w+){{0,2}} ) *{_REAL}(?! *:| (?i:is|exceeds|too)\b))"
    r"|^\W*ERROR (?:ESTIMATES?|NORMS?|ANALYSIS|SUMMARY|TOLERANCE (?:REACHED|MET))\W*$"
    r"|^\W*ERROR(?:(?: {2,}\w+){2,}|(?:[\t,;]\w+)+)\s*$"  # the header of a table
)
# Not "no convergence", which solvers print after each iteration, nor "3 errors", which may be the
# value of a classifier.
_COMPLAINT = re.compile(
    r"\b(?i:error) *+(?:: *+\S|!)"
    r"|^(?:\W*+|\W*+(?:[-\d/]++[ T])?\d\d:\d\d[\d:.,Z]*+\W*+)"  # perhaps after the time
    r"(?:ERROR\b|Error (?:in|on|at|while|using)\b|Error \d+: *[A-Za-z])"
    r"|[*\[] ?ERROR\b| - ERROR - |\w(?:Error|Exception): |^Traceback \(|\bDIVERGED_"
    r"|^\W*+(?:FAILED|Killed|Execution halted)\W*$|^forrtl: severe|E r r o r   t e r m"
    r"|(?i:\bfatal\b|\bdiverge[ds]\b|\bis diverging|\bdivergence detected|\babort(?:ed|ing)\b"
    r"|\b(?:did|does|could|can) ?n[o']t converge|\b(?:fails?|failed|failure|unable) to converge"
    r"|\bnot converged|\bconverged[\"']? *[=:] *(?:false|no)\b|\bconvergence (?:fail|(?:was )?not)"
    r"|\bno convergence (?:after|in|within) \d|\b(?:gave|giving) up\b"
    r"|\bmaximum (?:number of )?iterations (?:has been )?exceeded"
    r"|\b(?:solver?|simulation|analysis|calculation|computation|iteration|restoration|run|job"
    r"|status:) (?:has )?(?:failed|not been completed)"
    r"|\b(?:exited|terminated|stopped|finished) with (?:\d+ )?errors\b|\ban error (?:has )?occurred"
    r"|\berror (?:termination|(?:code|status)\W+[1-9])|terminated abnormally|abnormal termination"
    r"|segmentation fault|\(core dumped\)|\bMPI_Abort\b|time ?step too small)"
)


class ErrorPatterns:
    """Checks the output of a program; see :class:`.Program` for the parameters."""

    def __init__(
        self, must_print: str | Sequence[str], must_not_print: str | Sequence[str]
    ) -> None:
        self._required = _texts("must_print", must_print)
        self._forbidden = _texts("must_not_print", must_not_print)

    def check(self, files: Sequence[Path]) -> None:
        """Raise RuntimeError if the streams and the output files of a program show a failure."""
        for text in self._forbidden:
            if line := _line_with(text, files):
                raise RuntimeError(
                    f"the program has printed {excerpt(line)!r}, against objective.must_not_print"
                )
        for text in self._required:
            if not _line_with(text, files):
                raise RuntimeError(f"the program has not printed {text!r} (objective.must_print)")
        if not (self._required or self._forbidden) and (line := _last_error(files)):
            raise RuntimeError(
                f"the program has ended with {excerpt(line)!r}; if that is no failure, tell "
                "failures by objective.must_print or must_not_print"
            )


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


def _last_error(files: Sequence[Path]) -> str | None:
    """Look at the end of each file: buffers hide the order in which they were written."""
    for path in filter(Path.is_file, files):
        with path.open("rb") as file:
            for line in itertools.islice(lines_backwards(file), _LAST_LINES):
                if _COMPLAINT.search(_HARMLESS.sub("", line[:1000])):
                    return line
    return None
