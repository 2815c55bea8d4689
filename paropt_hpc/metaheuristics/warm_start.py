"""Earlier results: the table of another search, or one that the user has made."""

import logging
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from paropt_hpc._util import nfs
from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.history.csv_cells import UnknownChoice
from paropt_hpc.metaheuristics.history.csv_dialect import Row
from paropt_hpc.metaheuristics.history.csv_rows import Reader
from paropt_hpc.metaheuristics.history.record import Columns, Record, table_files
from paropt_hpc.metaheuristics.settings.sections import SearchRunConfig
from paropt_hpc.metaheuristics.space import Rows
from paropt_hpc.runs.file_errors import exists, is_file
from paropt_hpc.runs.table_reader import refuse_workbook, whole_file

_log = logging.getLogger(__name__)


def earlier_files(names: str | Sequence[str]) -> list[Path]:
    """Return the tables that ``run.earlier`` names, directly or by their run folder."""
    files = []
    for name in [names] if isinstance(names, str) else names:
        path = Path(name).expanduser()
        nfs.refresh(path)
        if not (found := [path] if is_file(path) else table_files(path)):
            raise DataError(
                f"run.earlier must be a CSV file or a run folder with evaluations.csv, got {name!r}"
            )
        files += found
    return files


def read_earlier(file: Path, columns: Columns, run: SearchRunConfig | None = None) -> list[Record]:
    """Return the successful evaluations in a table whose points belong to the space.

    It needs a column for each variable and each value. Raises DataError with the faulty line.
    """
    reader, space = _reader(file, columns, run or SearchRunConfig()), columns.space
    reader.require()
    reader.check_rest()
    rows = [row for row in reader.sheet.rows if not reader.is_remark(row)]
    # Up to 0.16.0, `minimize` has stored the value 0 for a point that it has skipped.
    done = [row for row in rows if reader.has_result(row) and not reader.is_placeholder(row)]
    vectors = _vectors(reader, done)
    parts = zip(done, space.rows_of(vectors), space.contains(vectors), strict=True)
    records = [
        Record(row.line, x, _values(reader, row), extras=reader.extras_in(row))
        for row, x, inside in parts
        if all(inside)
    ]
    _log.log(
        logging.INFO if records else logging.WARNING,
        "%d earlier results from %s; left out: %d outside the space, %d without a value",
        len(records), file, len(done) - len(records), len(rows) - len(done),
    )  # fmt: skip
    used = {*reader.places, *reader.extras.values()}
    names = (name for i, name in enumerate(reader.sheet.header) if i not in used)
    if unused := [
        name for name in names if name.strip() not in ("", "reports", "stage", "violation")
    ]:
        _log.warning("%s: no variables of this search, and not used: %s", file, ", ".join(unused))
    fixed = range(columns.point.stop, columns.values.start)
    if absent := [columns.header[i] for i in fixed if reader.places[i] is None]:
        _log.warning(
            "%s has no column for %s; the fixed values are assumed", file, ", ".join(absent)
        )
    return records


def _reader(file: Path, columns: Columns, run: SearchRunConfig) -> Reader:
    """Open a table; one of the user is Unicode, or in ``run.encoding``."""
    with whole_file(file, "keep only its best rows") as content:
        refuse_workbook(content, file)
        if not (exists(file.with_name("config.toml")) and file in table_files(file.parent)):
            named = run.encoding
            if run.rules and not named:
                from paropt_hpc._stored.text_encodings import GUESSED

                named = GUESSED
            text = decode(content, file, encoding_of(content, named), setting="run.encoding")
            content = text.encode()
        reader = Reader.of(columns, content, file)
    reader.use_decimal(run.decimal, "run.decimal")
    return reader


def _vectors(reader: Reader, rows: list[Row]) -> Rows:
    """Return the points of rows; NaN, with a warning, for another choice or fixed value."""
    columns, unknown = reader.columns, []
    vectors = np.full((len(rows), columns.space.dimension), np.nan)
    for vector, row in zip(vectors, rows, strict=True):
        try:
            for index, only in enumerate(columns.fixed, columns.point.stop):
                if reader.places[index] is not None:
                    reader.parse(row, index, only.parse)
            vector[:] = reader.vector(row)
        except DataError as error:
            if not isinstance(error.__cause__, UnknownChoice):
                raise
            unknown.append(error)
    if unknown:
        _log.warning(
            "earlier results with an unknown choice are left out: %d, such as %s",
            len(unknown),
            unknown[0],
        )
    return vectors


def _values(reader: Reader, row: Row) -> list[float]:
    values, k = reader.values(row), reader.columns.outputs
    return values[:k] + [max(0.0, violation) for violation in values[k:]]
