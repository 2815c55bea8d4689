"""Save a trained model to one file, load it, and apply it to new samples."""

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._util import nfs
from paropt_hpc.errors import ConfigError, DataError, FileSystemError, VersionError
from paropt_hpc.runs.checkpoint import flatten, saved_steps, unflatten, without
from paropt_hpc.runs.file_errors import exists, is_dir, retrying
from paropt_hpc.runs.files import replace_file
from paropt_hpc.runs.formats import Format
from paropt_hpc.train.build import build_model
from paropt_hpc.train.config import Config, validate_stored
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.data.rows import Rows, SparseMatrix, SparseRows, is_precise
from paropt_hpc.train.models import Model
from paropt_hpc.train.ragged import Ragged
from paropt_hpc.train.stored_run import MODEL_FILE

# Names of the entries beside the parameters.
_ABOUT, _STATE = "about", "state/"


def _with_early_columns(about: dict[str, Any]) -> dict[str, Any]:
    """Mark the columns of a model that knows neither their notation nor their range."""
    schema = json.loads(about.get("schema", "{}"))
    for column in schema.get("columns", ()):
        column["is_early"] = True
    return about | {"schema": json.dumps(schema)}


# Version 2 adds regression and the columns of tables, which a reader of version 1 would ignore.
# Version 3 adds notation and range of those columns. A model has the lowest version that holds it.
_FORMAT = Format("model", 3, {1: dict, 2: _with_early_columns})


class TrainedModel:
    """A trained model with its parameters.

    Attributes
    ----------
    model : Model
        For PyTorch, ``model.module`` is the trained module.
    parameters : dict of str to ndarray
        By name, such as ``linear1.weight``, each in its shape; views of one vector.
    config : Config
        Of the training.
    features, labels, schema, target
        As in the `Dataset` of the training.
    """

    def __init__(
        self, config: Config, model: Model, params: NDArray[Any], about: dict[str, Any]
    ) -> None:
        self.config = config
        self.parameters = model.named(params)
        self.model, self._params, self._about = model, params, about
        self.features: int = about.get("features", 0)
        self.schema: dict[str, Any] = json.loads(about.get("schema", "{}"))
        self.target: NDArray[Any] | None = about.get("target")
        self.labels: NDArray[Any] | None = about.get("labels")

    @property
    def input_dtype(self) -> str:
        """The dtype in which samples are scaled."""
        return "float64" if is_precise(self._about.get("factor", 1)) else self.config.model.dtype

    def predict(self, x: Any) -> NDArray[Any]:
        """Return the most likely label of each sample, or its value for regression; local.

        Parameters
        ----------
        x : ndarray, shape (samples, features), sparse matrix or Ragged
            As in the data file; this method scales them like the training samples. A model of a
            table also takes columns by name: a dict or a data frame.

        Returns
        -------
        ndarray, shape (samples,)
            Labels as in the data file.
        """
        return np.concatenate([*map(self.predict_features, self.scaled(x))])

    def predict_proba(self, x: Any) -> NDArray[np.float64]:
        """Return the probability of each class, in the order of `labels`; local.

        Parameters
        ----------
        x
            As for `predict`.

        Returns
        -------
        ndarray, shape (samples, classes)

        Raises
        ------
        ConfigError
            For a regression.
        """
        return np.concatenate([*map(self.probabilities_of_features, self.scaled(x))])

    def scaled(self, x: Any) -> Iterator[Any]:
        """Yield the features of what `predict` takes, in one or more parts."""
        if "columns" in self.schema:
            yield from self._scaled_columns(x)
            return
        x = SparseMatrix.from_scipy(x) if hasattr(x, "tocsr") else x
        x = x if hasattr(x, "dtype") or isinstance(x, Ragged) else np.asarray(x)
        self._check(x)
        if "factor" in self._about:
            x = Rows(x, dtype=self._params.dtype)
            x.shift, x.factor = self._about["shift"], self._about["factor"]
            x = SparseRows(x) if x.sparse and self.model.takes_sparse else x
        yield x

    def predict_features(self, x: Any) -> NDArray[Any]:
        """Return what `predict` does, for samples that are scaled already; in batches."""
        parts = [self.model.predict(self._params, batch) for batch in self._batches(x)]
        found: NDArray[Any] = np.concatenate(parts or [np.empty(0, np.int64)])
        if self.target is not None:
            return found.astype(np.float64).ravel() * self.target[1] + self.target[0]
        return found if self.labels is None else self.labels[found]

    def probabilities_of_features(self, x: Any) -> NDArray[np.float64]:
        """Return what `predict_proba` does, for samples that are scaled already; in batches."""
        if self.target is not None:
            raise ConfigError("probabilities need a model of classes, but this is a regression")
        parts = [self.model.predict_logits(self._params, batch) for batch in self._batches(x)]
        logits = np.concatenate(parts or [np.empty((0, self._about["classes"]))], dtype=np.float64)
        weights = np.exp(logits - logits.max(axis=1, keepdims=True, initial=-np.inf))
        return weights / weights.sum(axis=1, keepdims=True)

    def _batches(self, x: Any) -> Iterator[Any]:
        dense = not isinstance(x, SparseRows | Ragged)
        step = max(1, min(256, 2**23 // max(1, self.features * dense)))
        return (self._shaped(x[first : first + step]) for first in range(0, len(x), step))

    def _shaped(self, batch: Any) -> Any:
        """Give flat rows the shape that the training samples had, such as that of images."""
        if "shape" in self._about and math.prod(batch.shape[1:]) == self.features:
            return batch.reshape(-1, *self._about["shape"])
        return batch

    def _check(self, x: Any) -> None:
        if self.config.model.factory is None and self.config.model.name == "embedding-bag":
            tokens = x.values if isinstance(x, Ragged) else np.asarray(x[:])
            if tokens.dtype.kind not in "iu" or tokens.max(initial=0) > self.features:
                raise DataError(
                    f"the model takes whole numbers up to {self.features} as tokens, got "
                    f"{tokens.dtype} up to {tokens.max(initial=0)}"
                )
        elif "factor" in self._about and self.features:
            is_ragged = isinstance(x, Ragged)
            if is_ragged or not x.shape or math.prod(x.shape[1:]) != self.features:
                got = "sequences of tokens" if is_ragged else f"shape {x.shape}"
                raise DataError(f"the model takes samples of {self.features} features, got {got}")

    def _scaled_columns(self, x: Any) -> Iterator[Any]:
        from paropt_hpc.train.data.tables.in_memory import InMemory
        from paropt_hpc.train.data.tables.prediction import NewTable

        table = InMemory(x, [name for name in self.schema["names"] if name != self.schema["label"]])
        parts = NewTable(table, self.schema, self.config.data).parts(self.config.model.dtype)
        return (features for features, _ in parts)


def save_model(
    path: Path,
    config: Config,
    data: Dataset,
    model: Model,
    params: NDArray[Any],
    checksums: dict[str, str] | None = None,
) -> None:
    """Write a model as arrays by name, which `numpy.load` reads as well; local."""
    about = {"config": config.model_dump_json(), "features": data.features}
    about |= {"classes": data.classes}
    if checksums:
        about["checksums"] = json.dumps(checksums)
    if data.labels is not None:
        about["labels"] = data.labels
    if data.scale is not None:
        about["shift"], about["factor"] = data.scale
    if data.schema is not None:
        about["schema"] = json.dumps(data.schema)
    if data.target is not None:
        about["target"] = np.array(data.target)
    if len(data.train.shape) > 2:
        about["shape"] = np.array(data.train.shape[1:])
    version = 3 if "columns" in (data.schema or ()) else 2 if data.schema or data.regression else 1
    about = Format(_FORMAT.name, version).stamped(about)
    state = flatten(without(model.state_dict(), model.shared), _STATE)
    arrays = model.named(params) | state | flatten({_ABOUT: about})
    replace_file(path, lambda file: np.savez(file, **arrays))


def load_model(path: str | Path) -> TrainedModel:
    """Read the model of a finished training; local.

    Parameters
    ----------
    path : path-like
        The run folder, or the file ``model.npz`` of it.

    Raises
    ------
    DataError
        There is no such file, or it contains no model.
    """
    path = Path(path)
    nfs.refresh(path)
    file = path / MODEL_FILE if is_dir(path) else path
    if not exists(file) and saved_steps(path / "checkpoints"):
        raise DataError(f"{path} has only checkpoints; paropt train --resume writes {MODEL_FILE}")

    def read() -> dict[str, Any]:
        with file.open("rb") as opened, np.load(opened, allow_pickle=False) as arrays:
            return unflatten(arrays.items())

    try:
        saved = retrying(read, file)
        about, state = _FORMAT.read(saved.pop(_ABOUT), file), saved.pop(_STATE[:-1], {})
        config = validate_stored(json.loads(about["config"]), str(file))
    except (VersionError, FileSystemError):
        raise
    except (OSError, ValueError, KeyError, EOFError, BadZipFile) as error:
        raise DataError(f"{file} is not the model of a finished training: {error}") from None
    model = build_model(config, about["features"], about["classes"], regression="target" in about)
    model.load_state_dict(state)
    params = np.empty(model.size, config.model.dtype)
    for name, view in model.named(params).items():
        view[...] = saved[name]
    return TrainedModel(config, model, params, about)
