"""The settings of a measured quantity.

- The default ``x`` skips a first column that numbers the rows, if it has no name, as in pandas and
  R, or one such as ``sample``. It must be set if that leaves several columns, or if the first is
  constant, or counts up under a name that is not one of a quantity.
- It also skips a column of remarks, unless they fill every row and ``output_x`` is not set.
- If the column ``x`` holds names, each row is one value, and its name is the label to find in the
  output.
- If it holds dates, with or without a time, the abscissae are days since ``origin``, or since the
  first date. Times with a zone are converted to UTC.
- Two simulated columns with one name must be equal. Of several tables with one header the last is
  read. Pages whose abscissa continues in the same direction count as one table.
- A curve whose abscissa turns back fails, unless it has exactly the measured abscissae.
- If the first output looks complete but lacks the columns, or has a nearly equal label or file
  name, the settings are wrong. That evaluation is ``fatal``, and no further one starts.
"""

import re
from datetime import date
from typing import Any, Literal

from pydantic import field_validator, model_validator

from paropt_hpc._util.dates import ISO, parse_date
from paropt_hpc.settings import Section

_PERCENT = re.compile(r"\s*(\d*\.?\d+(?:[eE][-+]?\d+)?)\s*%\s*")


class MeasuredConfig(Section):
    """A measured quantity that the output of a command should match.

    ``name = 2.5`` is short for ``name = { value = 2.5 }``. A column is a name, or a number from 1.
    """

    value: float | list[float] | None = None  # what was measured
    at: float | list[float] | None = None  # the abscissa of each `value`, such as a time
    file: str | None = None  # a table of measurements, in place of `value`
    encoding: str | None = None  # of a `file` that is not Unicode, such as `cp1252`
    decimal: Literal[".", ","] | None = None  # its decimal mark; by default from the cells
    date_format: str | None = None  # of its dates, such as `%d/%m/%Y`; by default from the cells
    origin: str | None = None  # if `x` has dates and `output_x` counts days: the date of day 0
    x: str | int | None = None  # its column of abscissae; default: `output_x`, or the first
    y: str | int | None = None  # its column of values; default: NAME, or the second of two
    # standard deviation: a number, one for each `value`, a share such as `"2%"`, or a column's name
    uncertainty: float | list[float] | str | None = None
    output: str | None = None  # file with the simulated values; default: `objective.output`
    output_x: str | int | None = None  # column or label of the simulated abscissae; default: `x`
    output_y: str | int | None = None  # column or label of the simulated values; default: `y`
    below: str | None = None  # the table of the output follows this text
    label: str | list[str] | None = None  # the simulated value follows this text; default: NAME
    pattern: str | list[str] | None = None  # regular expression for the simulated value
    json_key: str | list[str] | None = None  # key of the simulated value, or of a list of them
    scale: float = 1.0  # factor from the simulator's unit of the values to the measured one
    x_scale: float = 1.0  # the same for the abscissae

    @model_validator(mode="before")
    @classmethod
    def _from_value(cls, values: Any) -> Any:
        return {"value": values} if isinstance(values, int | float | list) else values

    @field_validator("origin", mode="before")
    @classmethod
    def _as_text(cls, origin: object) -> object:
        return origin.isoformat() if isinstance(origin, date) else origin  # TOML has dates too

    @property
    def share(self) -> float | None:
        """The uncertainty relative to each value, if it is given so."""
        found = isinstance(self.uncertainty, str) and _PERCENT.fullmatch(self.uncertainty)
        return float(found[1]) / 100 if found else None

    @property
    def selectors(self) -> dict[str, Any]:
        """Those of label, pattern and JSON key that are set."""
        return self.model_dump(include={"label", "pattern", "json_key"}, exclude_none=True)

    def fault(self) -> str | None:
        """Return what is wrong with the keys together, if anything."""
        given = self.model_dump(exclude_defaults=True)
        ways = [*self.selectors, *given.keys() & {"output_y"}]
        if ("value" in given) == ("file" in given):
            return "needs either value or file"
        if len(ways) > 1:
            return f"has {ways[0]} and {ways[1]}, which exclude each other"
        of_file = ((key, "file") for key in ("x", "y", "encoding", "decimal", "date_format"))
        for key, needed in (("at", "value"), *of_file, ("at", "output_x"), ("origin", "file")):
            if key in given and needed not in given:
                return f"has {key}, which needs {needed}"
        for key in ("x", "y", "output_x", "output_y", "below"):
            if (isinstance(one := given.get(key), int) and one < 1) or not str(one).strip():
                return f"has {key} = {one!r}; it must be a text, or a column's number from 1"
        if self.origin is not None and not parse_date(self.origin, ISO):
            return f"has origin = {self.origin!r}; it must be a date such as '2024-01-31'"
        for key in ("scale", "x_scale"):
            if not 0 < abs(getattr(self, key)) < float("inf"):
                return f"has {key} = {given[key]}; it must be finite and not 0"
        return None
