"""Applies a trained model to a file, and writes the result as CSV."""

import logging
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.settings import validate
from paropt_hpc.train.data import libsvm
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.data.files import TABLES, detect_format, require
from paropt_hpc.train.data.hdf5 import open_hdf5_samples
from paropt_hpc.train.data.idx import read_idx_array
from paropt_hpc.train.data.npy import open_npy
from paropt_hpc.train.data.npz import read_npz_samples
from paropt_hpc.train.data.rows import SparseMatrix
from paropt_hpc.train.data.samples import check_numbers
from paropt_hpc.train.trained import TrainedModel

__all__ = ["predict_file"]

_log = logging.getLogger(__name__)
_READERS: dict[str, Callable[[str], Any]] = {
    "npz": read_npz_samples,
    "npy": open_npy,
    "hdf5": open_hdf5_samples,
    "idx": read_idx_array,
}
# Spreadsheets compute a cell that begins like this; signed amounts and a bare sign are safe.
_FORMULA = re.compile(r"[\t\r]|\s*(?:[=@]|[-+](?![\d.,\s$€£%]*(?:[eE][-+]?\d+)?$))")


def predict_file(model: TrainedModel, path: str, reading: Mapping[str, str]) -> Iterator[str]:
    """Yield CSV with a prediction for each sample of a file; local.

    The rows of a table are repeated, in its dialect, with the prediction as the last column.
    `reading` may have the keys ``sheet``, ``decimal`` and ``encoding`` of ``[data]``.
    """
    values = {"train": path, **reading}
    name = detect_format(path)
    if name in TABLES:
        require("pyarrow", "pyarrow", "reading a table")
        config = validate(DataConfig, values | {"format": name}, path)
        yield from _of_table(
            model, config.model_copy(update={"missing": model.config.data.missing})
        )
        return
    if reading:
        raise ConfigError(f"--{min(reading)} does nothing with {path}, which is no table")
    x = _read_libsvm(model, path) if name == "libsvm" else _READERS[name](path)
    if "columns" in model.schema:
        x = x[:]
    elif len(x.shape) > 1:
        check_numbers(path, x, model.config.model.dtype)
    yield _as_csv([["predicted", *_predicted(model, x, path)]], ",")


def _predicted(model: TrainedModel, x: Any, path: str) -> list[str]:
    try:
        return _texts(model.predict(x), model, ".")
    except DataError as error:
        raise DataError(f"{path}: {error}") from None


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


def _of_table(model: TrainedModel, config: DataConfig) -> Iterator[str]:
    from paropt_hpc.train.data.tables.cells import as_words
    from paropt_hpc.train.data.tables.prediction import NewTable, by_position

    named = "columns" in model.schema
    if named:
        new = NewTable(config.source, model.schema, config, model.config.data.encoding)
    else:
        new = by_position(config, model.features)
    table, name = new.table, f"predicted_{model.schema['label']}" if named else "predicted"
    while name in table.header:
        name += "_new"
    separator = table.separator or ","
    mark = "," if table.decimal == "," and table.separator else "."
    header = _as_csv(
        [[cell] for cell in (*(table.header if any(table.header) else table.names), name)],
        separator,
    )
    for x, cells in new.parts(model.config.model.dtype):
        if not named and np.isnan(x[:]).any():
            raise DataError(f"{table.path} has empty cells; only a model of a table can fill them")
        found = model.predict_features(x) if named else model.predict(x[:])
        columns = [as_words(column) for column in cells]
        yield header + _as_csv([*columns, _texts(found, model, mark)], separator)
        header = ""


def _texts(found: NDArray[Any], model: TrainedModel, mark: str) -> list[str]:
    """Return predictions as cells; quantities with the digits that the model can resolve."""
    if found.dtype.kind != "f":
        return [*map(str, found.tolist())]
    if model.target is not None:
        found = found.round(5 - math.floor(math.log10(model.target[1])))
    return [f"{float(str(value)):.15g}".replace(".", mark) for value in found]


def _as_csv(columns: Sequence[Sequence[str]], separator: str) -> str:
    quoted = re.compile(f'["\r\n{separator}]')

    def cell(text: str) -> str:
        text = "'" + text if _FORMULA.match(text) else text
        return '"' + text.replace('"', '""') + '"' if quoted.search(text) else text

    return "".join(separator.join(map(cell, row)) + "\n" for row in zip(*columns, strict=True))
