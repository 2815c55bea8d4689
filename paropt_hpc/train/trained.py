"""Save a trained model to one file, load it, and apply it to new samples."""

import json
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
from numpy.typing import NDArray

from paropt_hpc._deprecation import silenced
from paropt_hpc.errors import DataError, VersionError
from paropt_hpc.runs import replacing
from paropt_hpc.runs.checkpoint import flatten, unflatten, without
from paropt_hpc.runs.formats import Format
from paropt_hpc.train.build import build_model
from paropt_hpc.train.config import Config
from paropt_hpc.train.data import Dataset
from paropt_hpc.train.models import Model

__all__ = ["MODEL_FILE", "TrainedModel", "load_model", "save_model"]

#: name in the run folder
MODEL_FILE = "model.npz"
# Names of the entries beside the parameters.
_ABOUT, _STATE = "about", "state/"
_FORMAT = Format("model")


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
    """

    def __init__(
        self, config: Config, model: Model, params: NDArray[Any], about: dict[str, Any]
    ) -> None:
        self.config = config
        self.parameters = model.named(params)
        self.model, self._params, self._about = model, params, about

    def predict(self, x: NDArray[Any]) -> NDArray[Any]:
        """Return the most likely label of each sample; local.

        Parameters
        ----------
        x : ndarray, shape (samples, features)
            As in the data file; this method scales them like the training samples.

        Returns
        -------
        ndarray, shape (samples,)
            Labels as in the data file.
        """
        if "factor" in self._about:
            x = np.asarray(x, self._params.dtype)
            x = (x - self._about["shift"]) * self._about["factor"]
        found: NDArray[Any] = self.model.predict(self._params, x)
        return self._about["labels"][found] if "labels" in self._about else found


def save_model(
    path: Path, config: Config, data: Dataset, model: Model, params: NDArray[Any]
) -> None:
    """Write a model as arrays by name, which `numpy.load` reads as well; local."""
    about = {"config": config.model_dump_json(), "features": data.features}
    about |= {"classes": data.classes}
    if data.labels is not None:
        about["labels"] = data.labels
    if data.scale is not None:
        about["shift"], about["factor"] = data.scale
    state = flatten(without(model.state_dict(), model.shared), _STATE)
    with replacing(path) as file:
        np.savez(file, **model.named(params), **state, **flatten({_ABOUT: _FORMAT.stamped(about)}))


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
    file = path / MODEL_FILE if path.is_dir() else path
    if not file.exists() and any(path.glob("checkpoints/step-*")):
        raise DataError(f"{path} has only checkpoints; paropt train --resume writes {MODEL_FILE}")
    try:
        with file.open("rb") as opened, np.load(opened, allow_pickle=False) as arrays:
            saved = unflatten(arrays.items())
        about, state = _FORMAT.read(saved.pop(_ABOUT), file), saved.pop(_STATE[:-1], {})
        with silenced():
            config = Config.model_validate(json.loads(about["config"]))
    except VersionError:
        raise
    except (OSError, ValueError, KeyError, EOFError, BadZipFile) as error:
        raise DataError(f"{file} is not the model of a finished training: {error}") from None
    model = build_model(config, about["features"], about["classes"])
    model.load_state_dict(state)
    params = np.empty(model.size, config.model.dtype)
    for name, view in model.named(params).items():
        view[...] = saved[name]
    return TrainedModel(config, model, params, about)
