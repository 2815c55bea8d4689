"""Finds what a simulator has computed for a measured quantity, and how exact those values are."""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from itertools import compress
from typing import BinaryIO, NamedTuple

import numpy as np

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.number_format import Comma
from paropt_hpc.metaheuristics.objectives.errors import MissingOutput
from paropt_hpc.metaheuristics.objectives.measured_config import MeasuredConfig
from paropt_hpc.metaheuristics.objectives.programs.measured_dates import Calendar
from paropt_hpc.metaheuristics.objectives.programs.measured_quantity import Measured
from paropt_hpc.metaheuristics.objectives.programs.output_tables import (
    Column,
    Point,
    find_columns,
    number_in_row,
)
from paropt_hpc.metaheuristics.objectives.programs.output_text import (
    excerpt,
    lines_backwards,
    lines_forwards,
)
from paropt_hpc.metaheuristics.objectives.programs.result_parser import (
    ResultReader,
    ending,
    json_value,
)
from paropt_hpc.metaheuristics.space import Rows

_SAMPLE = 30  # numbers that show the format of all


def last_digit(printed: Rows, values: Rows) -> Rows:
    """Return what the last digit of each value is worth, in the format of some printed numbers.

    A format fixes either the significant digits or the decimals. The longest number shows both,
    and whichever is coarser for a value is the one that holds. Round numbers such as 2.5 look
    coarser than they are.

    Examples
    --------
    >>> last_digit(np.array([12.5, 0.125]), np.array([20.0, 0.5])).tolist()
    [0.1, 0.001]
    """
    printed = printed[printed != 0]
    if not len(printed):
        return np.zeros(len(values))
    sample = printed[:: 1 + len(printed) // _SAMPLE].tolist()
    numbers = [Decimal(repr(one)).normalize() for one in sample]
    digits = min(max(len(one.as_tuple().digits) for one in numbers), 16)  # of a double
    lowest = min(int(one.as_tuple().exponent) for one in numbers)
    with np.errstate(divide="ignore"):
        return 10.0 ** np.maximum(np.floor(np.log10(np.abs(values))) + 1 - digits, lowest)


def interpolation_error(x: Rows, y: Rows, at: Rows) -> Rows:
    """Estimate by how much the polyline through ascending points exceeds their curve at `at`.

    That is its distance to a parabola through a third point. Of the two neighbours it takes the
    one that bends less, so that a kink or a jump nearby does not count: A. Harten et al.,
    "Uniformly high order accurate essentially non-oscillatory schemes, III", J. Comput. Phys. 71,
    1987. The error is 0 where there is no finite neighbour.
    """
    if len(x) < 3:
        return np.zeros(len(at))
    with np.errstate(all="ignore"):
        bends = np.diff(np.diff(y) / np.diff(x)) / (x[2:] - x[:-2])
    bends = np.pad(np.where(np.isfinite(bends), bends, np.inf), 1, constant_values=np.inf)
    left = np.clip(np.searchsorted(x, at, "right") - 1, 0, len(x) - 2)
    bend = np.where(np.abs(bends[left]) < np.abs(bends[left + 1]), bends[left], bends[left + 1])
    return np.where(np.isfinite(bend), bend, 0) * (at - x[left]) * (x[left + 1] - at)


class Simulated(NamedTuple):
    """The counterparts of the measured values of a quantity."""

    #: shape (n,), finite, in the measured unit
    values: Rows
    #: where they stand, for people
    origin: str
    #: shape (n,): what the last printed digit of each value is worth
    resolution: Rows
    #: shape (n,): an estimate of what the interpolation has added to each value
    bias: Rows
    #: whether they are from the last of several curves that the settings do not tell apart
    has_rivals: bool = False


class SimulatedValueReader:
    """Reads the simulated values of a quantity."""

    def __init__(self, measured: Measured, about: MeasuredConfig, comma: Comma | None) -> None:
        self._measured, self._about, self._comma = measured, about, comma
        self._key = f"measured.{measured.name}"
        self._x = None if measured.x is None else about.output_x or measured.columns[0]
        self._y = about.output_y or measured.columns[1]
        self._reader = None
        if measured.x is not None:
            self._check_curve()
        elif about.output_x is not None or about.x_scale != 1:
            raise ConfigError(f"{self._key} has no abscissae for output_x and x_scale; set at or x")
        elif about.selectors and about.below is not None:
            raise ConfigError(f"{self._key}.below is for a column; set output_y, or remove it")
        elif selectors := self._selectors():
            self._reader = ResultReader(len(measured.y), comma=comma, table=self._key, **selectors)

    def _check_curve(self) -> None:
        if self._measured.calendar and self._about.x_scale != 1 and self._about.origin is None:
            raise ConfigError(f"{self._key}.x_scale gives days since a date; set it as origin")
        for key, text in self._about.selectors.items():
            if key == "pattern" or not isinstance(text, str) or self._about.below is not None:
                raise ConfigError(f"{self._key} is a curve, so set output_y in place of {key}")
            self._y = text

    def _selectors(self) -> dict[str, str | list[str]]:
        """Return what selects single numbers; nothing if they are a column."""
        about = self._about
        if about.selectors or about.output_y is not None or about.below is not None:
            return about.selectors
        if self._measured.labels:
            return {"label": self._measured.labels}
        return {"label": self._measured.name} if len(self._measured.y) == 1 else {}

    def read(self, file: BinaryIO, source: str) -> Simulated:
        """Return the values in an output, which messages call `source`; raises RuntimeError."""
        if self._reader is not None:
            return self._selected(self._reader, file, source)
        if (calendar := self._measured.calendar) is not None and self._about.origin is None:
            return self._by_date(calendar, file, source)
        try:
            points, origin, has_rivals = self._points(file, source, self._x, calendar)
        except RuntimeError:
            if self._x is None and self._about.output_y is None and self._about.below is None:
                with suppress(RuntimeError):  # the values may follow their name in one line
                    count, name = len(self._measured.y), self._measured.name
                    reader = ResultReader(count, label=name, comma=self._comma)
                    return self._selected(reader, file, source)
            raise
        origin = f"{origin} in {source}"
        if self._x is None:
            simulated = self._scaled(self._in_order(points, origin), origin)
        else:
            simulated = self._at(points, origin)
        return simulated._replace(has_rivals=has_rivals)

    def _by_date(self, calendar: Calendar, file: BinaryIO, source: str) -> Simulated:
        """Pair the values by their dates; without any, with the rows of the measurements' file."""
        try:
            points, origin, has_rivals = self._points(file, source, self._x, calendar)
            # What is a number even before the dates are replaced has been no date.
            plain = [point.x for point in self._plain_points(file, source)]
            if plain != [point.x for point in points]:
                return self._at(points, f"{origin} in {source}")._replace(has_rivals=has_rivals)
        except MissingOutput:
            if self._about.output_x is not None or self._about.json_key is not None:
                raise
        if self._about.output_x is not None:
            raise MissingOutput(
                f"{source} has no dates in its column {self._x!r}; if that counts days, set "
                f"{self._key}.origin to the date of day 0, and x_scale for another unit"
            )
        return self._row_by_row(calendar, file, source)

    def _row_by_row(self, calendar: Calendar, file: BinaryIO, source: str) -> Simulated:
        points, origin, has_rivals = self._points(file, source, None, calendar)
        origin, counts = f"{origin} in {source}", (len(calendar.has_value), len(self._measured.y))
        remedy = f"or name its column of dates or days in {self._key}.output_x"
        if (np.diff(np.asarray(self._measured.x)) < 0).any():
            raise MissingOutput(f"{origin} has no dates; sort the measurements by date, {remedy}")
        if len(points) not in counts:
            raise RuntimeError(
                f"{origin} has {len(points)} rows without a date for {counts[0]} dates; print a "
                f"row for each, {remedy}"
            )
        points = [*compress(points, calendar.has_value)] if len(points) == counts[0] else points
        return self._scaled(_finite(points, origin), origin)._replace(has_rivals=has_rivals)

    def _plain_points(self, file: BinaryIO, source: str) -> list[Point]:
        with suppress(RuntimeError):
            return self._points(file, source, self._x)[0]
        return []

    def _scaled(
        self, values: Rows, origin: str, printed: Rows | None = None, bias: Rows | None = None
    ) -> Simulated:
        """Return values in the measured unit; they may be interpolated between `printed` ones."""
        resolution = last_digit(values if printed is None else printed, values)
        scale, bias = self._about.scale, np.zeros(len(values)) if bias is None else bias
        return Simulated(values * scale, origin, resolution * abs(scale), bias * scale)

    def _selected(self, reader: ResultReader, file: BinaryIO, source: str) -> Simulated:
        try:
            reading = reader.read(file, source)
        except RuntimeError as error:
            raise MissingOutput(str(error)) from None
        if not all(map(math.isfinite, reading.values)):
            raise RuntimeError(f"read {reading}")
        return self._scaled(np.array(reading.values), reading.origin)

    def _points(
        self, file: BinaryIO, source: str, x: Column | None, calendar: Calendar | None = None
    ) -> tuple[list[Point], str, bool]:
        """Return the points, where they stand, and whether other tables would do as well."""
        y, below = self._y, self._about.below
        names = repr(y) if x is None else f"{y!r} against {x!r}"
        if self._about.json_key is not None:
            return _json_points(file, str(x), str(y), source, calendar), f"the list {names}", False
        found = find_columns(_lines(file, calendar), x, y, below=below, comma=self._comma)
        if found is not None:
            header = found.header and f" below {' '.join(excerpt(found.header).split())!r}"
            has_rivals = found.tables > 1 and not below
            which = f", the last of {found.tables} such tables," * has_rivals
            return found.points, f"column {names}{header or _below(below)}{which}", has_rivals
        if isinstance(x, str) and (
            points := self._labelled_points(_lines(file, calendar), x, source)
        ):
            kind = "label" if isinstance(y, str) else "column"
            return points, f"{kind} {y!r}{_below(below)} against the label {x!r}", False
        raise MissingOutput(
            f"{source} has no table with the column {names}{_below(below)}; {ending(file)}; "
            f"{self._key}.output, output_x and output_y name others"
        )

    def _labelled_points(self, lines: Iterator[str], label: str, source: str) -> list[Point]:
        """Return the last value that follows each labelled abscissa in a log."""
        reader, below = ResultReader(comma=self._comma), self._about.below
        points: list[Point] = []
        x, early, is_open = None, False, below is None
        for line in lines:
            if (found := reader.number_after(label, line)) is not None:
                x = found
            is_open |= below is not None and below in line
            if not is_open or (y := self._value_in(line, reader)) is None:
                continue
            is_open, early = below is None, early or x is None
            if x is not None:
                points[len(points) - bool(points and points[-1].x == x) :] = [
                    Point(x, y, "" if math.isfinite(y) else line)
                ]
        if early and points and points[-1].x != x:
            raise RuntimeError(
                f"in {source}, {label!r} must come before its {self._y!r}, not after"
            )
        return points

    def _value_in(self, line: str, reader: ResultReader) -> float | None:
        if isinstance(self._y, str):
            return reader.number_after(self._y, line)
        return number_in_row(line, self._y, self._comma)

    def _in_order(self, points: list[Point], origin: str) -> Rows:
        """Return the last row for a single value, and else all rows."""
        count = len(self._measured.y)
        points = points[-1:] if count == 1 else points
        if len(points) != count:
            fault = "ends too early" if len(points) < count else "is too long"
            raise RuntimeError(
                f"{origin} {fault}: it has {len(points)} rows for {count} measured values; to "
                f"select rows, give {self._key} abscissae"
            )
        return _finite(points, origin)

    def _at(self, points: list[Point], origin: str) -> Simulated:
        """Interpolate linearly at the measured abscissae."""
        wanted = self._measured.x
        assert wanted is not None
        x = np.array([point.x for point in points]) * self._about.x_scale
        if not np.isfinite(x).all():
            raise RuntimeError(f"{origin} has an abscissa that is no number; see objective.comma")
        slack = 1e-5 * np.minimum(np.abs(wanted), np.ptp(wanted)) + 1e-14 * np.ptp(wanted)
        if x.shape == wanted.shape and (np.abs(x - wanted) <= slack).all():
            # Also a loop, which has two values at an abscissa.
            return self._scaled(_finite(points, origin), origin)
        sign = -1.0 if x[-1] < x[0] else 1.0
        if (sign * np.diff(x) < 0).any():
            turn = x[np.argmax(sign * np.diff(x) < 0)]
            raise RuntimeError(
                f"{origin} turns back at {turn:g}, so it has several values at an abscissa; "
                "compare over time or step"
            )
        last = np.flatnonzero(np.append(np.diff(x) != 0, True))  # of rows at the same abscissa
        x, at = sign * x[last], sign * wanted
        calendar = self._measured.calendar
        _check_range(x, at, sign, origin, calendar.text if calendar else "{:.8g}".format)
        at = np.clip(at, x[0], x[-1])
        sides = np.searchsorted(x, at, "right") - 1, np.searchsorted(x, at, "left")
        used = np.unique(sides)
        printed = _finite([points[i] for i in last[used]], origin)
        bias = interpolation_error(x, np.array([points[i].y for i in last]), at)
        return self._scaled(np.interp(at, x[used], printed), origin, printed, bias)


def _lines(file: BinaryIO, calendar: Calendar | None) -> Iterator[str]:
    return calendar.with_days(lines_forwards(file)) if calendar else lines_forwards(file)


def _check_range(
    x: Rows, wanted: Rows, sign: float, origin: str, text: Callable[[float], str]
) -> None:
    """Raise unless ascending abscissae cover the wanted ones, apart from their printed digits."""
    for end, inner, outermost, outwards, fault in (
        (x[-1], x[-2:][0], wanted.max(), 1, "ends too early"),
        (x[0], x[:2][-1], wanted.min(), -1, "begins too late"),
    ):
        slack = min(1e-4 * abs(end) + 1e-9 * np.ptp(x), 0.01 * abs(end - inner) or 1e-6 * abs(end))
        if outwards * (outermost - end) > slack:
            raise RuntimeError(
                f"{origin} {fault}: at {text(sign * end)}, but there is a measurement at "
                f"{text(sign * outermost)}"
            )


def _finite(points: list[Point], origin: str) -> Rows:
    for point in points:
        if not math.isfinite(point.y):
            remedy = "; set objective.comma if it has decimal commas" * ("," in point.line)
            raise RuntimeError(f"{origin} has no finite number in {excerpt(point.line)!r}{remedy}")
    return np.array([point.y for point in points])


def _below(text: str | None) -> str:
    return "" if text is None else f" below {text!r}"


def _json_points(
    file: BinaryIO, x: str, y: str, source: str, calendar: Calendar | None
) -> list[Point]:
    lists = []
    for key in (x, y):
        try:
            value, _ = json_value(lines_backwards(file), key) or (None, "")
        except ValueError as error:
            raise RuntimeError(f"in {source}, {error}") from None
        if not (isinstance(value, list) and value):
            raise MissingOutput(f"{source} has no JSON object with a list {key!r}; {ending(file)}")
        if calendar is not None and key == x:
            value = [calendar.days_in(one) if isinstance(one, str) else one for one in value]
        lists.append([one if isinstance(one, float) else math.nan for one in value])
    if len(lists[0]) != len(lists[1]):
        raise RuntimeError(f"in {source}, the lists {x!r} and {y!r} differ in length")
    return [Point(a, b, f"{x} = {a}") for a, b in zip(*lists, strict=True)]
