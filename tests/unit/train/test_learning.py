"""The defaults learn on small, wide and awkward tables, and the figures are right."""

from dataclasses import asdict

import numpy as np
import pytest
from scipy import sparse
from sklearn import datasets, linear_model, metrics

from paropt_hpc._stored.pinned_defaults import with_fixed_defaults
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.sweep import Target
from paropt_hpc.runs import read_metrics
from paropt_hpc.train import MLP, Batch, Config, Dataset, Trainer
from paropt_hpc.train.compression_delay import describe_compression
from paropt_hpc.train.defaults import Defaults
from paropt_hpc.train.report import comparison, figures


def table(x, y):
    x, test = ((x - x.mean(0)) / x.std(0)).astype("f"), np.arange(len(y)) % 5 == 0
    target = (y.mean(), y.std()) if y.dtype.kind == "f" else None
    y = ((y - target[0]) / target[1]).astype("f") if target else y
    parts = Batch(x[~test], y[~test]), Batch(x[test], y[test])
    return Dataset(*parts, 1 if target else int(y.max()) + 1, target=target)


def trainer_of(data, **tables):
    return Trainer(Config(**tables), SerialCommunicator(), data)


def numbers(kind):
    random = np.random.default_rng(0)
    if kind == "diabetes":
        return datasets.load_diabetes(return_X_y=True)
    shapes = {"tiny": (30, 3), "correlated": (1000, 300), "wide": (642, 100)}
    x = random.normal(size=shapes.get(kind, (2000, 8)))
    if kind == "correlated":
        x += 3 * x[:, -1:]
    if kind == "outliers":
        x = np.exp(2 * x)
    return x, 1e5 * (x[:, :3].sum(1) + 0.2 * random.normal(size=len(x)))


WINE, DIABETES = table(*datasets.load_wine(return_X_y=True)), table(*numbers("diabetes"))


@pytest.mark.medium
@pytest.mark.parametrize(("name", "least"), [("wine", 0.97), ("iris", 0.96)])
def test_small_tables_are_learnt(name, least):
    data = table(*getattr(datasets, f"load_{name}")(return_X_y=True))
    assert trainer_of(data).run().test_accuracy >= least


@pytest.mark.medium
@pytest.mark.parametrize("model", ["mlp", "softmax"])
@pytest.mark.parametrize("kind", ["diabetes", "tiny", "correlated", "wide", "outliers"])
def test_regression_comes_near_least_squares(kind, model):
    data = table(*numbers(kind))
    best = linear_model.LinearRegression().fit(*data.train).score(*data.test)
    assert trainer_of(data, model={"name": model}).run().test_r2 > best - 0.05


def test_figures_of_a_regression_have_the_units_of_the_label(tmp_path):
    trainer = trainer_of(DIABETES, run={"dir": str(tmp_path)}, train={"epochs": 3})
    summary, (mean, deviation) = trainer.run(), DIABETES.target
    found = trainer.model.predict(trainer.params, DIABETES.test.x) * deviation + mean
    true = numbers("diabetes")[1][::5]
    assert summary.test_rmse == pytest.approx(metrics.mean_squared_error(true, found) ** 0.5)
    assert summary.test_r2 == pytest.approx(metrics.r2_score(true, found))
    rows = comparison({"a": asdict(summary), "b": asdict(trainer_of(WINE).run())})
    assert ["test RMSE", f"{summary.test_rmse:.4g}", "-"] in rows
    last = read_metrics(tmp_path)[-1]
    assert [Target(metric="test_rmse", value=v).reached(last) for v in (40, 80)] == [False, True]
    with pytest.raises(ConfigError, match="set it to 'test_rmse'"):
        Target(value=0.9).reached(last)


def test_early_stopping_needs_a_metric_of_the_task():
    trainer = trainer_of(DIABETES, early_stopping={"metric": "test_rmse"})
    assert trainer.run().test_rmse >= trainer.early.best
    with pytest.raises(ConfigError, match="which a classification does not have"):
        trainer_of(WINE, early_stopping={"metric": "test_rmse"})


def test_gradient_of_the_squared_error():
    model, random = MLP(10, [4], 1), np.random.default_rng(0)
    model.regression = True
    params, way = random.normal(size=(2, model.size))
    low, high = (model.loss_and_grad(params + h * way, DIABETES.test)[0] for h in (-1e-7, 1e-7))
    assert model.loss_and_grad(params, DIABETES.test)[1] @ way == pytest.approx((high - low) / 2e-7)


@pytest.mark.parametrize("entries", [0, 300])
def test_sparse_batches_give_the_dense_gradient_without_its_memory(entries):
    random, x = np.random.default_rng(0), np.zeros((16, 50_000), "f")
    x[random.integers(16, size=entries), 499 * random.integers(100, size=entries)] = 2
    model, y = MLP(x.shape[1], [4], 3), np.arange(16) % 3
    params, batch = model.init(0), Batch(sparse.csr_array(x), y)
    gradient = np.full_like(params, np.nan)
    assert model.activation_bytes(params, batch, gradient) < params.nbytes / 4
    np.testing.assert_allclose(gradient, model.loss_and_grad(params, Batch(x, y))[1], atol=1e-7)


def test_a_model_that_cannot_fit_is_refused():
    with pytest.raises(ConfigError, match=r"a lower model\.hidden"):
        trainer_of(WINE, model={"hidden": [10**7, 10**7]})


def test_a_loss_that_explodes_is_reported_once(caplog):
    assert not trainer_of(WINE).run().exploded
    summary = trainer_of(WINE, train={"lr": 20.0, "epochs": 3}).run()
    assert figures(asdict(summary))["loss exploded"] == "in epoch 1"
    assert caplog.text.count("the loss has exploded") == 1


def test_the_default_batch_has_a_sample_for_every_rank():
    assert [Defaults(Config()).fit_data(WINE, n).train.batch for n in (3, 100)] == [64, 100]


def test_fixed_defaults_stay():
    defaults = Defaults(with_fixed_defaults(Config(compress={"method": "randomk"})))
    defaults.fit_data(WINE, 4)
    defaults.fit_exchange(9000, 4, 30)
    assert not defaults.chosen


def test_a_resumed_run_keeps_its_defaults(tmp_path):
    run = {"dir": str(tmp_path), "resume": True}
    trainer_of(DIABETES, run=run, train={"epochs": 2}).run()
    longer = [trainer_of(DIABETES, run=r, train={"epochs": 4}).run() for r in (run, {})]
    assert longer[0].test_rmse == longer[1].test_rmse
    with pytest.raises(ConfigError, match=r"train\.lr was 0\.01"):
        trainer_of(DIABETES, run=run, train={"lr": 0.1}).run()


def test_a_run_with_the_fixed_defaults_is_not_fitted_on_resume(tmp_path):
    run = {"dir": str(tmp_path), "resume": True}
    trainer_of(WINE, run=run, train={"epochs": 10}).run()
    assert trainer_of(WINE, run=run).run().epochs == 10


@pytest.mark.parametrize(
    ("own", "advice"),
    [
        ({"train": {"lr": 0.1}}, "train.momentum = 0 and train.lr = 0.1"),
        ({"train": {"lr": 0.1, "momentum": 0.0}}, ""),
        ({"strategy": {"name": "choco", "gamma": 0.4}}, "set strategy.gamma = 0.005"),
        ({"strategy": {"name": "choco"}}, ""),
        ({}, ""),
    ],
)
def test_unstable_settings_of_the_user_get_advice(caplog, own, advice):
    config = Defaults(Config(compress={"method": "randomk"}, **own)).fit_exchange(9000, 4, 5000)
    describe_compression(config, 9000, 4, 5000)
    assert advice in caplog.text if advice else not caplog.text
