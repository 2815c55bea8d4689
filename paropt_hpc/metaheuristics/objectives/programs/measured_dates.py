"""A column of dates as the abscissae of measurements, and the same dates in a program's output."""

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

from paropt_hpc._util.dates import FORMS, ISO, date_of, parse_date, pattern_of
from paropt_hpc.errors import DataError
from paropt_hpc.runs.table_reader import TextRow

_DAY = timedelta(days=1)
_SAMPLE = 50  # cells that show which forms are worth trying


class Calendar(NamedTuple):
    """How the dates of a quantity become abscissae, which count days."""

    #: see `paropt_hpc._util.dates`
    form: str
    #: the date of the abscissa 0
    origin: datetime
    #: for each row of the file that has a date: whether it also has a value
    has_value: tuple[bool, ...]

    def days(self, date: datetime) -> float:
        """Return the abscissa of a date."""
        return (date - self.origin) / _DAY

    def days_in(self, cell: str) -> float | None:
        """Return the abscissa of a cell, if it is a date."""
        date = parse_date(cell, ISO) or parse_date(cell, self.form)
        return None if date is None else self.days(date)

    def text(self, days: float) -> str:
        """Return the date of an abscissa, as in ISO 8601."""
        try:
            date = self.origin + timedelta(milliseconds=round(days * 86_400_000))
        except OverflowError:
            return f"day {days:g}"
        return str(date).removesuffix(" 00:00:00")

    def with_days(self, lines: Iterable[str]) -> Iterator[str]:
        """Yield lines whose dates, in this form or that of ISO 8601, have become abscissae."""
        forms = dict.fromkeys([ISO, self.form])
        for line in lines:
            for form in forms:
                line = pattern_of(form).sub(partial(self._as_days, form), line)
            yield line

    def _as_days(self, form: str, match: re.Match[str]) -> str:
        date = date_of(match, form)
        return match[0] if date is None else repr(self.days(date))


def read_dates(
    rows: Sequence[TextRow], place: int, given: str | None, source: str, key: str
) -> tuple[str, dict[int, datetime]] | None:
    """Return the form of a column and its dates by line; None unless most cells are dates.

    Raises DataError if several forms fit equally well and disagree, and names the `key` for it.
    """
    cells = {row.line: row.cells[place] for row in rows if any(row.cells[place : place + 1])}
    sample = [*cells.values()][:: 1 + len(cells) // _SAMPLE]
    forms = [given] if given else [f for f in FORMS if any(parse_date(one, f) for one in sample)]
    readings = {
        form: {line: date for line, cell in cells.items() if (date := parse_date(cell, form))}
        for form in forms
    }
    most = max(map(len, readings.values()), default=0)
    if 2 * most <= len(cells):
        if given and cells:
            line = next(line for line in cells if line not in readings[given])
            raise DataError(
                f"{source}, line {line}: {cells[line]!r} is no date of the form {given!r}; "
                f"correct {key}.date_format, or name the column of dates in {key}.x"
            )
        return None
    (form, dates), *rivals = (pair for pair in readings.items() if len(pair[1]) == most)
    for other, its_dates in rivals:
        if line := next((line for line in dates if dates[line] != its_dates.get(line)), 0):
            raise DataError(
                f"{source}, line {line}: {cells[line]!r} does not tell day from month; set "
                f"{key}.date_format to {form!r} or {other!r}"
            )
    return form, dates
