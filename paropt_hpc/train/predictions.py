"""Applies a trained model to a file, and writes the result as CSV."""

import logging
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util.csv_lines import csv_text
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.settings import validate
from paropt_hpc.train.data import libsvm
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.dataset import check_numbers
from paropt_hpc.train.data.files import TABLES, detect_format, require
from paropt_hpc.train.data.hdf5 import open_hdf5_samples
from paropt_hpc.train.data.idx import read_idx_array
from paropt_hpc.train.data.numpy_files import open_npy, read_npz_samples
from paropt_hpc.train.data.rows import SparseMatrix
from paropt_hpc.train.saved_model import TrainedModel

_log = logging.getLogger(__name__)
_READERS: dict[str, Callable[[str], Any]] = {
    "npz": read_npz_samples,
    "npy": open_npy,
    "hdf5": open_hdf5_samples,
    "idx": read_idx_array,
}
# Spreadsheets compute a cell that begins like this; signed amounts and a bare sign are safe.
_FORMULA = re.compile(r"[\t\r]|\s*(?:[=@]|[-+](?![\d.,\s$€£%]*(?:[eEdD][-+]?\d+)?$))")
_SUSPECT = re.compile(r"[\r\t=@]|[-+](?![\d.]+\0)")


def predict_file(
    model: TrainedModel, path: str, reading: Mapping[str, Any], *, probabilities: bool = False
) -> Iterator[str]:
    """Yield CSV with a prediction for each sample of a file; local.

    All rows of a table are repeated, in its dialect, with the prediction as a further column, and
    with `probabilities` one more for each class. `reading` may have the keys ``sheet``,
    ``decimal``, ``encoding`` and ``all_rows`` of ``[data]``.
    """
    if probabilities and model.target is not None:
        raise ConfigError("--probabilities needs a model of classes, but this is a regression")
    name, trained = detect_format(path), model.config.data
    if name in TABLES:
        require("pyarrow", "pyarrow", "reading a table")
        config = validate(DataConfig, {"train": path, **reading, "format": name}, path)
        kept = {"missing": trained.missing, "all_rows": config.all_rows or trained.all_rows}
        yield from _of_table(model, config.model_copy(update=kept), probabilities)
        return
    if reading:
        flag = min(reading).replace("_", "-")
        raise ConfigError(f"--{flag} does nothing with {path}, which is no table")
    x = _read_libsvm(model, path) if name == "libsvm" else _READERS[name](path)
    if "columns" in model.schema:
        x = x[:]
    elif len(x.shape) > 1:
        check_numbers(path, x, model.input_dtype)
    try:
        (features,) = model.scaled(x)
        answers = _answers(model, features, ".", probabilities)
    except DataError as error:
        raise DataError(f"{path}: {error}") from None
    yield _as_csv([_names(model, "predicted", len(answers)), *zip(*answers, strict=True)], ",")


def _read_libsvm(model: TrainedModel, path: str) -> SparseMatrix:
    x, _ = libsvm.parse(path, labelled=False)
    # Models of earlier releases do not tell; their LIBSVM files counted from 1.
    usual = 1 if model.config.data.format == "libsvm" else libsvm.first_index(x)
    x = libsvm.counted_from(model.schema.get("first_index", usual), path, x, None)
    known = x.columns < model.features
    if not known.all():
        _log.warning("%s: features beyond the model's %d are ignored", path, model.features)
    ends = np.r_[0, np.cumsum(known)][x.ends]
    return SparseMatrix(ends, x.columns[known], x.values[known], model.features)


def _of_table(model: TrainedModel, config: DataConfig, probabilities: bool) -> Iterator[str]:
    from paropt_hpc.train.data.tables.column_survey import as_rows
    from paropt_hpc.train.data.tables.prediction import NewTable, by_position

    named = "columns" in model.schema
    if named:
        new = NewTable(config.source, model.schema, config, "--encoding")
    else:
        new = by_position(config, model.features)
    table, name = new.table, f"predicted_{model.schema['label']}" if named else "predicted"
    mark = "," if table.decimal == "," and table.separator else "."
    parts = new.parts(model.config.model.dtype if named else model.input_dtype)
    for number, (x, piece) in enumerate(parts):
        if not named and np.isnan(x[:]).any():
            raise DataError(f"{table.path} has empty cells; only a model of a table can fill them")
        answers = _answers(model, x if named else next(model.scaled(x[:])), mark, probabilities)
        by_row = dict(zip(piece.rows.tolist(), zip(*answers, strict=True), strict=True))
        none = [""] * len(answers)
        rows = [[*row, *by_row.get(i, none)] for i, row in enumerate(as_rows(piece.whole))]
        if number == 0:
            header = table.header if any(table.header) else table.names
            units = [*table.units, model.schema.get("label_unit", ""), *none[1:]]
            names = _names(model, name, len(answers), header)
            rows = [[*header, *names], *[units] * bool(table.units), *rows]
        yield _as_csv(rows, table.separator or ",")


def _names(model: TrainedModel, first: str, count: int, taken: Sequence[str] = ()) -> list[str]:
    """Return names for the columns of `_answers` that the table does not have yet."""
    classes = np.arange(count - 1) if model.labels is None else model.labels[: count - 1]
    names = [first, *(f"probability_{text}" for text in _texts(classes, model, "."))]
    while not {*names}.isdisjoint(taken):
        names = [f"{name}_new" for name in names]
    return names


def _answers(model: TrainedModel, x: Any, mark: str, probabilities: bool) -> list[list[str]]:
    """Return the column of predictions for some features, and those of their probabilities."""
    columns = [_texts(model.predict_features(x), model, mark)]
    for shares in model.probabilities_of_features(x).T.tolist() if probabilities else ():
        columns.append([f"{share:.6g}".replace(".", mark) for share in shares])
    return columns


def _texts(found: NDArray[Any], model: TrainedModel, mark: str) -> list[str]:
    """Return predictions as the label was written; quantities with the digits that count."""
    if found.dtype.kind != "f":
        texts = [*map(str, found.tolist())]
    else:
        if model.target is not None:
            found = found.round(min(300, 5 - math.floor(math.log10(model.target[1]))))
        texts = [f"{float(str(value)):.15g}".replace(".", mark) for value in found]
    before, after = model.schema.get("label_affixes", ("", ""))
    if not (before or after):
        return texts
    return [f"{'-' * (text[0] == '-')}{before}{text.removeprefix('-')}{after}" for text in texts]


def _as_csv(rows: Iterable[Sequence[str]], separator: str) -> str:
    def as_text(row: Sequence[str]) -> Sequence[str]:
        # Most rows need no look at each cell, which would dominate a wide table.
        if not _SUSPECT.search("\0".join([*row, ""])):
            return row
        return ["'" + text if _FORMULA.match(text) else text for text in row]

    return csv_text(map(as_text, rows), separator)
