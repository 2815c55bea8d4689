"""Measured quantities: their values, abscissae and uncertainties, from the settings or a table."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from paropt_hpc._util.dates import ISO, looks_like_date, parse_date
from paropt_hpc._util.decimal_numbers import AmbiguousNumber, StatedMark, is_number, parse_number
from paropt_hpc._util.table_layout import may_name_a_counter, names_a_counter, names_an_axis
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.metaheuristics.objectives.measured_config import MeasuredConfig
from paropt_hpc.metaheuristics.objectives.programs.measured_dates import Calendar, read_dates
from paropt_hpc.metaheuristics.objectives.programs.output_tables import Column, column_named
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.table_reader import TextRow, TextTable, read_table

_MISSING = {"", "-", "--", "nan", "na", "n/a", "#n/a", "none", "null"}
_DEFAULT_SHARE = 0.01
_NUMERIC = re.compile(r"[^\w#]*+\d")  # after any sign, mark, bracket or currency


class Measured(NamedTuple):
    """What is known of a quantity before any simulation."""

    name: str
    #: shape (n,)
    y: Rows
    #: shape (n,); None for single values
    x: Rows | None
    #: shape (n,); None if the user has given none
    uncertainty: Rows | None
    #: for messages
    origin: str
    #: the columns of abscissae and values
    columns: tuple[Column | None, Column]
    #: of each row of a table that has names in place of abscissae
    labels: list[str] | None = None
    #: not used; the pickles of releases up to 0.16.0 have this field
    rivals: tuple[Column, ...] = ()
    #: the columns that have entries, but no part in this quantity
    unused: tuple[Column, ...] = ()
    #: not used; the pickles of release 0.6.0 have this field
    likelier_x: Rows | None = None
    #: if the abscissae stand for dates
    calendar: Calendar | None = None
    #: the rows of the file that have digits, and were taken for remarks
    remarks: tuple[TextRow, ...] = ()

    def assumed_uncertainty(self) -> Rows:
        """Return 1 % of the spread of a curve, or of each value; 0 where there is none.

        Neither depends on the unit, and the spread not even on its zero, as in kelvin and Celsius.
        """
        if self.x is not None and np.ptp(self.y) > 0:
            return np.full(len(self.y), _DEFAULT_SHARE * float(self.y.std()))
        return _DEFAULT_SHARE * np.where(self.y != 0, np.abs(self.y), np.abs(self.y).max())


def read_measured(
    name: str,
    about: MeasuredConfig,
    neighbours: Mapping[str, MeasuredConfig] | None = None,
    *,
    has_earlier_rules: bool = False,
) -> Measured:
    """Return a quantity, whose `neighbours` share its file; raises ConfigError or DataError.

    A run that an earlier release has begun keeps that release's encoding and abscissae.
    """
    if about.file is None:
        measured = _from_settings(name, about)
    else:
        measured = _from_file(name, about, neighbours or {}, has_earlier_rules)
    given, count = about.uncertainty, len(measured.y)
    if about.share is not None:
        measured = measured._replace(uncertainty=about.share * np.abs(measured.y))
    elif isinstance(given, float | list):
        each = given if isinstance(given, list) else [given] * count
        measured = measured._replace(uncertainty=_numbers(name, "uncertainty", each, count))
    if measured.uncertainty is not None and not (measured.uncertainty > 0).all():
        at = int(measured.uncertainty.argmin())
        raise ConfigError(
            f"measured.{name}.uncertainty must be above 0, got {measured.uncertainty[at]:g} for "
            f"the value {measured.y[at]:g}; give a positive number, or a column of them"
        )
    return measured


def _from_settings(name: str, about: MeasuredConfig) -> Measured:
    if isinstance(about.uncertainty, str) and about.share is None:
        raise ConfigError(
            f'measured.{name}.uncertainty must be a number or a share such as "2%", '
            f"got {about.uncertainty!r}"
        )
    y = _numbers(name, "value", about.value, None)
    x = None if about.at is None else _numbers(name, "at", about.at, len(y))
    return Measured(name, y, x, None, "the settings", (about.output_x, name))


def _numbers(name: str, key: str, given: object, count: int | None) -> Rows:
    numbers = np.atleast_1d(np.asarray(given, np.float64))
    if not np.isfinite(numbers).all() or len(numbers) != (count or max(1, len(numbers))):
        wanted = (
            "finite numbers" if count is None else f"{count} finite numbers, one for each value"
        )
        raise ConfigError(f"measured.{name}.{key} must be {wanted}, got {given}")
    return numbers


def _from_file(
    name: str,
    about: MeasuredConfig,
    neighbours: Mapping[str, MeasuredConfig],
    has_earlier_rules: bool,
) -> Measured:
    path, column = Path(str(about.file)).expanduser(), _uncertainty_column(about)
    wanted = [one for one in (about.x, about.y or name, column) if isinstance(one, str)]
    encoding = next((one.encoding for one in (about, *neighbours.values()) if one.encoding), None)
    if has_earlier_rules and not encoding:
        from paropt_hpc._stored.text_encodings import GUESSED as encoding
    table = read_table(path, wanted, encoding, f"measured.{name}.encoding")
    if mark := next((one.decimal for one in (about, *neighbours.values()) if one.decimal), None):
        table = table._replace(decimal=StatedMark(mark))
    sheet = _Sheet(table, path, name)
    error = None if column is None else sheet.place("uncertainty", column)
    candidates, y = sheet.places(about, error)
    rows = sheet.rows_with(y)
    numeric = [i for i in candidates if any(_is_numeric(_cell(row, i)) for row in rows)]
    if numeric and (about.output_x is not None or not _has_names(rows, candidates[0])):
        candidates = numeric  # the others hold remarks
    x = candidates[0] if candidates else None
    taken = [one.y or key for key, one in neighbours.items()]
    taken += filter(None, map(_uncertainty_column, neighbours.values()))
    rivals = [i for i in numeric if i not in (x, *map(sheet.find, taken))]
    calendar, at = sheet.dates(about, rows, x, has_rivals=bool(rivals))
    if x is not None and x in numeric and rivals and not (has_earlier_rules or calendar):
        x = sheet.abscissa(rows, x, rivals)
    filled = [i for i in range(len(sheet.table.names)) if any(_cell(row, i) for row in rows)]
    labels = None
    if x is not None and calendar is None:
        labels = [_cell(row, x) for row in rows] if _has_names(rows, x) else None
        at = None if labels else sheet.numbers(rows, x)
    left_out = len(sheet.table.rows) - len(rows)
    return Measured(
        name,
        sheet.numbers(rows, y),
        at,
        None if error is None else sheet.numbers(rows, error),
        str(path) + f" (rows without a value: {left_out:,})" * (left_out > 0),
        (None if x is None else sheet.column(x, about.x), sheet.column(y, about.y)),
        labels,
        unused=tuple(sheet.column(i, None) for i in filled if i not in (x, y, error)),
        calendar=calendar,
        remarks=sheet.remarks(y),
    )


def _uncertainty_column(about: MeasuredConfig) -> str | None:
    return about.uncertainty if isinstance(about.uncertainty, str) and about.share is None else None


def _has_names(rows: list[TextRow], place: int) -> bool:
    return all(_cell(row, place)[:1].isalpha() for row in rows)


def _is_numeric(cell: str) -> bool:
    return _NUMERIC.match(cell) is not None


def _is_merged(cell: str) -> bool:
    """Return whether a cell has several numbers or dates, as a row with another separator has."""
    if is_number(cell) or looks_like_date(cell):
        return cell.count(",") == 1 and "." in cell
    parts = re.split(r"\s*[;|\t,]\s*|\s+", cell)
    return len(parts) > 1 and all(is_number(one) or looks_like_date(one) for one in parts)


class _Sheet(NamedTuple):
    """The table of the quantity `name`."""

    table: TextTable
    path: Path
    name: str

    def find(self, column: Column) -> int | None:
        if isinstance(column, int):
            return column - 1 if column <= len(self.table.names) else None
        place = column_named(column, self.table.names)
        return self.table.find(column) if place is None and len(column) > 1 else place

    def place(self, key: str, column: Column) -> int:
        place, names = self.find(column), self.table.names
        if place is None or (isinstance(column, str) and names.count(names[place]) > 1):
            raise DataError(
                f"{self.path} must have one column {column!r}, but has "
                f"{', '.join(names)[:300]}; set measured.{self.name}.{key}"
            )
        return place

    def places(self, about: MeasuredConfig, error: int | None) -> tuple[list[int], int]:
        """Return the columns that could hold the abscissae, and that of the values."""
        x = None if about.x is None else self.place("x", about.x)
        free = [i for i in range(len(self.table.names)) if i not in (x, error)]
        if free[:1] == [0] and self.is_unnamed(0) and len(free) > 1 + (x is None):
            free = free if self.is_unnamed(1) else free[1:]  # the row numbers of pandas and R
        like_x, like_y = (
            self.find(one) if isinstance(one, str) else None
            for one in (about.output_x, about.output_y)
        )
        if about.y is None and self.find(self.name) is None and 0 < len(free) <= 1 + (x is None):
            y = free[0] if like_x == free[-1] or like_y == free[0] else free[-1]
        else:
            y = self.place("y", about.y or self.name)
        if y in (x, error):
            raise ConfigError(
                f"measured.{self.name} uses {self.table.names[y]!r} twice; set x and y"
            )
        if x is not None or about.selectors:
            return [] if x is None else [x], y
        others = [i for i in free if i != y]
        return [i for i in others if i == like_x] or others, y

    def abscissa(self, rows: list[TextRow], first: int, others: list[int]) -> int:
        """Return the `first` column, unless it only numbers the rows or the experiment."""
        names, x = self.table.names, self.numbers(rows, first)
        is_counter = names_a_counter(names[first])
        is_whole = not (x % 1).any()
        if is_counter and is_whole and len(others) == 1 and np.unique(x).size == x.size:
            steps = np.diff(self.numbers(rows, others[0]))
            if (steps >= 0).all() or (steps <= 0).all():
                return others[0]
        if not (is_counter or any(len({_cell(row, i) for row in rows}) > 1 for i in others)):
            return first
        # Rows without a value may be missing in between.
        steps, lines = np.diff(x), np.diff([row.line for row in rows])
        counts = is_whole and len(rows) > 2 and ((steps == 1) | (steps == lines)).mean() > 0.9
        is_axis = names_an_axis(names[first])
        if counts and may_name_a_counter(names[first]):
            is_axis = not any(names_an_axis(names[i]) for i in others)
        is_axis |= self.table.units[first] not in ("", "-", "1")
        if (is_counter and is_whole) or (not is_axis and (counts or not np.ptp(x))):
            raise DataError(
                f"{self.path}: the column {names[first]!r} may only number the rows or the "
                f"experiment; set measured.{self.name}.x to the column of abscissae: "
                + " or ".join(repr(self.column(i, None)) for i in (*others[:10], first))
            )
        return first

    def column(self, place: int, given: Column | None) -> Column:
        """Return how to ask the output for the same column."""
        if isinstance(given, str):
            return given
        return place + 1 if self.is_unnamed(place) else self.table.names[place]

    def is_unnamed(self, place: int) -> bool:
        return self.table.names[place] in ("", f"column {place + 1}")

    def rows_with(self, place: int) -> list[TextRow]:
        """Return the rows that have a value in a column; not gaps, remarks or a repeated header."""
        names, rows = self.table.names, []
        for row in self.table.rows:
            if row.cells == names or not any(map(_is_numeric, row.cells)):
                continue
            if any(row.cells[len(names) :]) or (
                len(row.cells) <= place and any(map(_is_merged, row.cells))
            ):
                raise self.fault(row, f"it has {len(row.cells)} cells, the header {len(names)}")
            if _cell(row, place).casefold() not in _MISSING:
                rows.append(row)
        if not rows:
            raise DataError(f"{self.path} has no number in its column {names[place]!r}")
        return rows

    def remarks(self, place: int) -> tuple[TextRow, ...]:
        """Return the rows with digits that are neither measurements nor gaps in a column."""

        def is_remark(row: TextRow) -> bool:
            if not any(map(_is_numeric, row.cells)):
                return row.cells != self.table.names and bool(re.search(r"\d", _cell(row, place)))
            return len(row.cells) <= place and not (
                is_number(row.cells[0]) or looks_like_date(row.cells[0])
            )

        return tuple(filter(is_remark, self.table.rows))

    def dates(
        self, about: MeasuredConfig, rows: list[TextRow], place: int | None, *, has_rivals: bool
    ) -> tuple[Calendar, Rows] | tuple[None, None]:
        """Return the calendar of a column and the abscissae of some rows, if it has dates."""
        key, found = f"measured.{self.name}", None
        if place is not None:
            found = read_dates(self.table.rows, place, about.date_format, str(self.path), key)
        if place is None or found is None:
            if about.origin or about.date_format:
                raise ConfigError(
                    f"{key}.origin and date_format need a column of dates in {self.path}; name it "
                    f"in {key}.x, or remove them"
                )
            return None, None
        (form, dates), name = found, self.table.names[place]
        for row in (row for row in rows if row.line not in dates):
            text = f"{name} must be a date of the form {form!r}, got {_cell(row, place)!r}"
            raise self.fault(row, text)
        if has_rivals and len({dates[row.line] for row in rows}) < len(rows):
            raise DataError(
                f"{self.path}: the dates in {name!r} repeat, so another column may hold the "
                f"abscissae; set {key}.x, and write a time of day into the column of its date"
            )
        origin = parse_date(about.origin or "", ISO) or min(dates.values())
        measured = {row.line for row in rows}
        calendar = Calendar(form, origin, tuple(line in measured for line in dates))
        return calendar, np.array([calendar.days(dates[row.line]) for row in rows])

    def numbers(self, rows: list[TextRow], place: int) -> Rows:
        numbers, faults, name = np.empty(len(rows)), [], self.table.names[place]
        for i, row in enumerate(rows):
            try:
                numbers[i] = parse_number(_cell(row, place), self.table.decimal)
            except AmbiguousNumber as error:
                remedy = f"set measured.{self.name}.decimal to '.' or ','"
                raise self.fault(row, f"{name} {error}", remedy) from None
            except ValueError as error:
                faults.append((row, f"{name} {error}"))
        if len(faults) > max(1, len(rows) / 2):
            remedy = (
                "most lines are like this, so write plain numbers, or name another column or a "
                f"date_format in measured.{self.name}"
            )
            raise self.fault(*faults[0], remedy)
        if faults:
            raise self.fault(*faults[0])
        return numbers

    def fault(
        self, row: TextRow, text: str, remedy: str = "correct or remove this line"
    ) -> DataError:
        return DataError(f"{self.path}, line {row.line}: {text}; {remedy}")


def _cell(row: TextRow, place: int) -> str:
    return row.cells[place] if place < len(row.cells) else ""
