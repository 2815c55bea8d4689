"""The number of the running evaluation, for objectives that name files after it.

Objectives take only rows, and may be wrapped by others. So the numbers travel in the context of the
call, of which each thread has its own.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

#: the numbers of the rows that an objective is called with, and their island
ROWS: ContextVar[tuple[Sequence[int], int] | None] = ContextVar("rows", default=None)
#: the index of the row among them that is being evaluated
RUNNING: ContextVar[int] = ContextVar("running", default=0)
#: the arguments of `numbered` for one row
Number = tuple[tuple[int, ...], int]


class _Numbered:
    """A class, since a generator takes twice as long."""

    def __init__(self, rows: tuple[Sequence[int], int]) -> None:
        self._rows = rows

    def __enter__(self) -> None:
        self._tokens = ROWS.set(self._rows), RUNNING.set(0)

    def __exit__(self, *_: object) -> None:
        ROWS.reset(self._tokens[0])
        RUNNING.reset(self._tokens[1])


def numbered(numbers: Sequence[int], island: int = 0) -> AbstractContextManager[None]:
    """Tell an objective that is called in the block which numbers its rows have in the table."""
    return _Numbered((numbers, island))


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
    a number, as during polishing, gets None.
    """
    numbers, island = running_number()
    if not numbers:
        return None
    return f"evaluation-{numbers[0]}" + (f"-island-{island}" if island else "")
