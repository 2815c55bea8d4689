"""Rewords the errors of a search for `minimize`, whose caller has arguments, not settings."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from paropt_hpc.errors import ParoptError

ALONE = "all ranks share one search; for a search on each rank, pass comm=MPI.COMM_SELF"
IN_GROUPS = "if several ranks compute f together, pass their communicator as group"
_KEY = r"(?<![\w./'-])"  # not within a path or a quotation
_WORDS = (
    (
        r"needs measurements; add a table \[measured\.NAME\]",
        "is only for programs, in paropt optimize; remove it, and let f return the sum of squares",
    ),
    (r"settings, data and installation$", rf"\g<0>; {ALONE}"),
    (r"with all of its data", rf"\g<0>, and call no collective, since {ALONE}; {IN_GROUPS}"),
    (r"least-squares, ", ""),
    (r"resume it with --resume, or replace them .*", "or resume it with resume=True"),
    (r"--resume|run\.resume = true", "resume=True"),
    (r"in other threads use Isolated", "let workers be a number, or a map of processes"),
    (r"\[islands\] and budget\.generations do nothing; remove them", "remove maxiter"),
    (r", run\.parts and objective\.train need", " needs"),
    (r"\[space\]", "bounds"),
    (rf"{_KEY}space\.(\w+)", r"\1 in bounds"),
    (rf"{_KEY}objective\.repeats", "the repeats of the best points"),
    (rf"{_KEY}run\.dir\b", "folder"),
    (rf"{_KEY}budget\.generations\b", "maxiter"),
    (rf"{_KEY}(?:run|budget)\.(seed|earlier|encoding|resume|evaluations|target|seconds)\b", r"\1"),
    (rf"{_KEY}run\.(parallel|asynchronous|max_failures)\b", r"\1"),
    (rf"{_KEY}objective\.(maximize|noisy|outputs|retries|time_limit)\b", r"\1"),
    (rf"{_KEY}objective\.function\b", "f"),
    (rf"{_KEY}objective\.constrained\b", "the use of constraints"),
    (rf"{_KEY}algorithm\.name\b", "method"),
    (rf"{_KEY}algorithm\.(\w+)", r"options['\1']"),
)


@contextmanager
def as_arguments() -> Iterator[None]:
    """Let the package's errors name the arguments of `minimize`, and no other remedies."""
    try:
        yield
    except ParoptError as error:
        if error.args and isinstance(text := error.args[0], str):
            for pattern, replacement in _WORDS:
                text = re.sub(pattern, replacement, text)
            error.args = (text, *error.args[1:])
        raise
