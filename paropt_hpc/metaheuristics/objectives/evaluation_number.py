"""The number of the running evaluation, for objectives that name files after it.

Objectives take only rows, and may be wrapped by others. So the numbers travel in the context of the
call, of which each thread has its own.
"""

import secrets
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

#: the numbers of the rows that an objective is called with, and their island; a row that has no
#: number in the table has a name instead
ROWS: ContextVar[tuple[Sequence[int | str], int] | None] = ContextVar("rows", default=None)
#: the index of the row among them that is being evaluated
RUNNING: ContextVar[int] = ContextVar("running", default=0)
#: the arguments of `numbered` for one row
Number = tuple[tuple[int | str, ...], int]


class _Numbered:
    """A class, since a generator takes twice as long."""

    def __init__(self, rows: tuple[Sequence[int | str], int]) -> None:
        self._rows = rows

    def __enter__(self) -> None:
        self._tokens = ROWS.set(self._rows), RUNNING.set(0)

    def __exit__(self, *_: object) -> None:
        ROWS.reset(self._tokens[0])
        RUNNING.reset(self._tokens[1])


def numbered(numbers: Sequence[int | str], island: int = 0) -> AbstractContextManager[None]:
    """Tell an objective that is called in the block which numbers its rows have in the table."""
    return _Numbered((numbers, island))


def named(kind: str, count: int = 1) -> AbstractContextManager[None]:
    """Name rows that have no number; at random, since no earlier start may have used the names."""
    return numbered([f"{kind}-{secrets.randbelow(10**12):012}" for _ in range(count)])


def retried(attempt: int) -> AbstractContextManager[None]:
    """Give a further attempt of the running evaluation a name of its own."""
    name = evaluation_name()
    return nullcontext() if name is None else numbered([f"{name}-retry-{attempt}"])


def numbered_from(first: int) -> AbstractContextManager[None]:
    """Narrow the numbers, if there are any, to the rows from an index on."""
    rows = ROWS.get()
    return nullcontext() if rows is None or not first else numbered(rows[0][first:], rows[1])


def number_of(index: int) -> Number:
    """Return the number of a row of the running call, to pass it to another process."""
    numbers, island = ROWS.get() or ((), 0)
    return tuple(numbers[index : index + 1]), island


def running_number() -> Number:
    """Return `number_of` the row that is being evaluated."""
    return number_of(RUNNING.get())


def evaluation_name() -> str | None:
    """Return a name for the files of the running evaluation, such as ``evaluation-12``.

    Call it in the objective. The number is that of the point in ``evaluations.csv``. A call without
    a row there gets a name such as ``check-804127730215`` or ``polish-119302648821``, and a retry
    ``evaluation-12-retry-1``. Outside of a search the result is None.
    """
    numbers, island = running_number()
    if not numbers:
        return None
    if isinstance(numbers[0], str):
        return numbers[0]
    return f"evaluation-{numbers[0]}" + (f"-island-{island}" if island else "")
