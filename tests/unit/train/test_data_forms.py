"""Arrays, LIBSVM text and settings as people save them."""

import bz2
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from scipy import sparse

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.settings import to_toml
from paropt_hpc.train import Config, load_config, load_dataset, load_model, train
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.data import read_digits

Y = np.arange(300) % 2
X = np.random.default_rng(0).normal([0, 0, 101325], [1, 1e-4, 500], (300, 3))


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(name, **keys):
    return load_dataset(DataConfig(train=name, **keys), 0, "float32")


def npz(**arrays):
    np.savez("d.npz", **arrays)
    return load("d.npz")


def settings(text, *assignments):
    Path("s.toml").write_text(text, "utf-8")
    return load_config(Path("s.toml"), assignments)


@pytest.mark.parametrize(
    ("name", "content", "reader"),
    [("d.svm", "1 1:2", "libsvm._parse"), ("d.csv", "a,label\n1,2", "tables.training.scan")],
)
def test_a_file_beyond_the_memory_is_named(monkeypatch, name, content, reader):
    Path(name).write_text(content)
    monkeypatch.setattr(f"paropt_hpc.train.data.{reader}", lambda *_: bytes(1 << 60))
    with pytest.raises(DataError, match=f"{name} needs more memory than the limit here"):
        load(name)


def test_labels_in_bytes_must_be_utf_8():
    names = np.array(["小", "成"])
    assert npz(x=X, y=np.char.encode(names, "utf-8")[Y]).labels.tolist() == [*names]
    with pytest.raises(DataError, match=r"the labels of d\.npz.* UTF-8"):
        npz(x=X, y=np.char.encode(names, "shift_jis")[Y])


@pytest.mark.parametrize("names", [[-1, 1], ["dry", "wet"], [False, True]])
def test_labels_of_any_kind_are_numbered(names):
    data = npz(X=X, Y=np.array(names)[Y, None])
    assert data.labels.tolist() == names
    assert np.array_equal(data.train.y, npz(x=X, y=Y).train.y)


def test_an_archive_with_both_parts():
    assert npz(x_train=X, y_train=Y, x_test=X[:7], y_test=Y[:7]).test.shape == (7, 3)


def test_whole_quantities_need_the_task():
    assert npz(x=X, y=X[:, 0]).regression
    with pytest.raises(DataError, match=r"no test samples .* 'regression'"):
        npz(x=X, y=70 * np.arange(300))
    assert load("d.npz", task="regression").train.y.std() == pytest.approx(1)


def test_faults_name_the_place_in_the_file():
    with pytest.raises(DataError, match=r"d\.npz: row 200 "):
        npz(x=np.where(np.arange(300)[:, None] == 200, np.nan, X), y=Y)
    Path("good").write_bytes(bz2.compress(b"\xef\xbb\xbf1 0:1\r\n0 1:1\r\n"))
    Path("bad").write_text("# title\n1 1:1\n\n0 1:nan\n1 1:1\n")
    with pytest.raises(DataError, match="bad, line 4: a number is NaN"):
        load("good", test="bad")
    np.save("x.npy", X)
    with pytest.raises(DataError, match=r"is an \.npy file"):
        load("x.npy", format="npz")
    with pytest.raises(DataError, match=r"there is no file table\.csv"):
        load("table.csv")


def test_units_are_standardised_and_pixels_are_not():
    np.testing.assert_allclose(npz(x=X, y=Y).train.x.std(axis=0), 1, rtol=1e-4)
    x, y = read_digits()
    assert npz(x=x, y=y).scale == (0, 1 / 16)


def test_a_factory_may_return_a_sparse_matrix(monkeypatch):
    monkeypatch.setattr(sparse, "made", lambda: (sparse.coo_matrix(X * (X > 0)), Y), raising=False)
    found = load(None, factory="scipy.sparse:made").train.x[:]
    np.testing.assert_allclose(found, npz(x=X * (X > 0), y=Y).train.x, atol=1e-4)


def test_sparse_data_stay_sparse():
    pytest.importorskip("sklearn.datasets")  # not while memory is traced
    Path("wide").write_text("1 1:2\n-1 2:5000 3:7\n" * 300 + "1 200000:1\n")
    tracemalloc.start()
    data = load("wide")
    data.facts()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 30e6
    batch = data.with_sparse_batches().train.x[:4]
    np.testing.assert_allclose(batch.data, 1, rtol=1e-6)
    assert np.array_equal(batch.toarray(), data.train.x[:4])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[data]\nformat='digits'\ntrain='t.csv'", r"data.train does nothing .*\(line 3\)"),
        ("data.label='y'", "data.label does nothing without data.train"),
        ("data={train='a', test='b', test_fraction=0.1}", "test_fraction does nothing"),
        ("data={factory='a:b', train='t'}", "train does nothing with data.factory"),
        ("model={name='softmax', hidden=[128]}", "hidden does nothing"),
        ("model.options={a=1}", "options does nothing"),
        ("# Größe\n[DATA]", r"did you mean data\?.*line 2"),
        ("[train]\nlr = 0,1\n", "line 2.* decimal point"),
        ('data.train = "C:\\Users\\t.csv"', "single quotes"),
    ],
)
def test_faults_of_settings(text, cause):
    with pytest.raises(ConfigError, match=cause):
        settings(text)


@pytest.mark.parametrize("keys", [{"label": "y"}, {"features": 3}, {"buckets": 2}])
def test_keys_that_the_file_turns_out_not_to_use(keys):
    npz(x=X, y=Y)
    with pytest.raises(ConfigError, match=f"data.{min(keys)} does nothing"):
        load("d.npz", **keys)


def test_the_settings_of_a_new_run_are_checked_like_any():
    text = to_toml(Config())
    assert settings(text, "model.name=softmax").model.name == "softmax"
    with pytest.raises(ConfigError, match=r"data\.train does nothing"):
        settings(text.replace("[data]", "[data]\ntrain = 't.csv'"))
    assert settings("run.dir='~/r'").run.dir == str(Path.home() / "r")


def test_a_stored_run_keeps_its_scaling_and_its_idle_keys():
    npz(x=X, y=Y)
    then = Config().model_dump(include={"data", "model"})
    then["data"] |= {"format": "npz", "train": "d.npz", "buckets": 2}
    then["model"] |= {"name": "softmax", "hidden": [5]}
    train(Config(**then, run={"dir": "runs/s"}, train={"epochs": 1}), SerialCommunicator())
    text = "data={format='npz', train='d.npz', buckets=2}\nmodel={name='softmax', hidden=[5]}"
    for epochs in (2, 3):
        config = settings(text, "run.dir=runs/s", "run.resume=true", f"train.epochs={epochs}")
        assert train(config, SerialCommunicator()).epochs == epochs
    assert load_model("runs/s").config.data.scale == "max"


def test_a_tiny_test_fraction_trains_on_all_samples(caplog):
    np.savez("all.npz", x=X, y=Y)
    data = load_dataset(DataConfig(train="all.npz", test_fraction=1e-9), 0, "float32")
    assert (len(data.train.y), len(data.test.y)) == (len(Y), 0)
    assert "no test samples" in caplog.text
