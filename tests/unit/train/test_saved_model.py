"""The model file of a training, applied to samples in the form of the data file."""

import numpy as np
import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError
from paropt_hpc.train import Config, load_model, train
from paropt_hpc.train.data import read_digits

MODELS = {
    "softmax": {"name": "softmax"},
    "mlp": {"hidden": [16]},
}


def trained(folder, model, **data):
    config = {"model": model, "data": data, "run": {"dir": str(folder)}}
    config["train"] = {"epochs": 2, "batch": 32}
    return train(Config.model_validate(config), SerialCommunicator())


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("scale", ["max", "standard", "none"])
def test_predictions_have_the_accuracy_of_the_summary(tmp_path, model, scale):
    x, y = read_digits()
    np.savez(tmp_path / "train.npz", x=x[:1500], y=y[:1500])
    np.savez(tmp_path / "test.npz", x=x[1500:], y=y[1500:])
    files = {name: str(tmp_path / f"{name}.npz") for name in ("train", "test")}
    summary = trained(tmp_path / "run", MODELS[model], format="npz", scale=scale, **files)
    found = load_model(tmp_path / "run").predict(x[1500:])
    assert (found == y[1500:]).mean() == pytest.approx(summary.test_accuracy, abs=1e-9)


def test_labels_are_those_of_the_file(tmp_path):
    x = np.eye(2)[np.arange(40) % 2]
    lines = [f"{(-1, 1)[int(row[1])]} 1:{row[0]} 2:{row[1]}\n" for row in x]
    (tmp_path / "two.txt").write_text("".join(lines))
    data = {"format": "libsvm", "train": str(tmp_path / "two.txt")}
    trained(tmp_path / "run", MODELS["softmax"], **data)
    assert load_model(tmp_path / "run" / "model.npz").predict(np.eye(2)).tolist() == [-1, 1]


def test_parameters_have_names_and_shapes(tmp_path):
    trained(tmp_path, MODELS["mlp"])
    model = load_model(tmp_path)
    shapes = {name: value.shape for name, value in model.parameters.items()}
    assert shapes == {
        "linear1.weight": (64, 16),
        "linear1.bias": (16,),
        "linear2.weight": (16, 10),
        "linear2.bias": (10,),
    }
    with np.load(tmp_path / "model.npz") as file:  # NumPy alone reads them too
        assert np.array_equal(file["linear2.weight"], model.parameters["linear2.weight"])


def test_a_folder_or_file_without_a_model_is_refused(tmp_path):
    with pytest.raises(DataError, match="is not the model of a finished training"):
        load_model(tmp_path)
    np.savez(tmp_path / "model.npz", x=1)
    with pytest.raises(DataError, match="is not the model of a finished training"):
        load_model(tmp_path)
