"""PyTorch models and data in the training engine, on one rank."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, IterableDataset, TensorDataset, random_split

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.train import Batch, Config, ShardedSampler, Trainer, load_dataset, load_model
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.torch_model import TorchModel


def perceptron(features, classes):
    return nn.Sequential(nn.Linear(features, 32), nn.ReLU(), nn.Linear(32, classes))


class Tied(nn.Module):
    """Has a frozen layer, one that is used twice, and buffers."""

    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(64, 16).requires_grad_(False)
        self.norm = nn.BatchNorm1d(16)
        self.first = nn.Linear(16, 16, bias=False)
        self.second = nn.Linear(16, 16)
        self.second.weight = self.first.weight
        self.last = nn.Linear(16, 10)

    def forward(self, x):
        return self.last(self.second(self.first(self.norm(self.frozen(x))).relu()).relu())


def with_dropout():
    return nn.Sequential(perceptron(64, 64), nn.Dropout(0.5), nn.Linear(64, 10))


def line():
    return nn.Linear(3, 1), nn.functional.mse_loss


def words():
    """Predicts the next word of a sequence."""

    def loss(output, labels):
        return nn.functional.cross_entropy(output.flatten(0, 1), labels.flatten())

    return nn.Sequential(nn.Embedding(7, 16), nn.Linear(16, 7)), loss


def nothing_to_train():
    return perceptron(64, 10).requires_grad_(False)


def images(channels=2):
    x = torch.randn(200, channels, 5, 5)
    return TensorDataset(x, (x.mean(dim=(1, 2, 3)) > 0).long())


def filters(classes):
    return nn.Sequential(nn.Conv2d(2, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(36, classes))


def targets():
    x = torch.randn(300, 3)
    return random_split(TensorDataset(x, x.sum(dim=1, keepdim=True)), [200, 100])


def sentences():
    x = torch.arange(6).repeat(100, 1) + torch.arange(100)[:, None]
    return x[:, :-1] % 7, x[:, 1:] % 7


class Noisy(Dataset):
    """Draws new noise for each item."""

    def __len__(self):
        return 100

    def __getitem__(self, number):
        return torch.randn(4) + number, number % 2


class Endless(IterableDataset):
    def __iter__(self):
        return iter(Noisy())


def texts():
    return ["a", "b"]


def config_of(build, load=None, /, **sections):
    train = {"epochs": 2, "batch": 50, "lr": 0.1} | sections.pop("train", {})
    sections["model"] = {"factory": f"{__name__}:{build}"} | sections.get("model", {})
    if load:
        sections["data"] = {"factory": f"{__name__}:{load}"} | sections.get("data", {})
    return Config.model_validate({"train": train, **sections})


def trained(*names, **sections):
    trainer = Trainer(config_of(*names, **sections), SerialCommunicator())
    return trainer, trainer.run()


def test_one_rank_is_a_plain_loop():
    sections = {"run": {"seed": 5}, "model": {"dtype": "float64"}, "train": {"momentum": 0.9}}
    trainer, _ = trained("perceptron", **sections)
    torch.manual_seed(5)
    module = perceptron(64, 10).double()
    optimizer = torch.optim.SGD(module.parameters(), 0.1, momentum=0.9)
    data = load_dataset(DataConfig(), 5, "float64").train
    for epoch in range(2):
        for shard in ShardedSampler(len(data.y), 50, 0, 1, 5).epoch(epoch):
            x, y = map(torch.from_numpy, data.take(shard.indices))
            optimizer.zero_grad()
            nn.functional.cross_entropy(module(x), y).backward()
            optimizer.step()
    expected = torch.cat([param.detach().flatten() for param in module.parameters()])
    np.testing.assert_allclose(trainer.params, expected, rtol=1e-9, atol=1e-12)


def test_nothing_is_copied():
    model = TorchModel(perceptron(6, 3))
    params, gradient = model.init(0, "float32"), np.empty(model.size, np.float32)
    batch = Batch(np.ones((4, 6), np.float32), np.arange(4) % 3)
    loss, found = model.loss_and_grad(params, batch, gradient)
    assert found is gradient
    for vector, kind in ((params, "data"), (gradient, "grad")):
        place = torch.from_numpy(vector).data_ptr()
        for param, part in zip(model.module.parameters(), model.layers, strict=True):
            assert getattr(param, kind).data_ptr() == place + 4 * part.start
    params[:] = 0
    assert model.evaluate(params, batch)[0] == pytest.approx(4 * np.log(3))
    assert loss != pytest.approx(np.log(3))


def test_parts_of_a_gradient_are_announced_when_complete():
    module = Tied()
    model = TorchModel(module)
    params, batch = model.init(0, "float32"), Batch(np.eye(64, dtype="float32")[:8], np.arange(8))
    _, whole = model.loss_and_grad(params, batch)
    announced, gradient = [], np.empty_like(whole)

    def ready(first):
        assert np.array_equal(gradient[first:], whole[first:])
        announced.append(first)

    model.loss_and_grad(params, batch, gradient, ready)
    assert announced == sorted(announced, reverse=True)
    assert {0, model.layers[-1].start} <= {*announced}


@pytest.mark.medium
def test_frozen_shared_and_buffers(tmp_path):
    trainer, summary = trained("Tied", run={"dir": str(tmp_path)}, train={"epochs": 6})
    # Of the norm, one weight matrix for two layers, a bias, and the last layer.
    assert summary.parameters == 2 * 16 + 16 * 16 + 16 + 16 * 10 + 10
    assert summary.test_accuracy > 0.6
    module = trainer.model.module
    torch.manual_seed(0)
    assert torch.equal(module.frozen.weight, Tied().frozen.weight)
    assert module.norm.num_batches_tracked == summary.steps
    found = load_model(tmp_path)
    saved, now = found.model.module.state_dict(), module.state_dict()
    assert all(torch.equal(saved[name], now[name]) for name in now)
    assert {"frozen.weight", "first.weight", "last.bias"} <= {*found.parameters}
    data = load_dataset(DataConfig(scale="none"), 0, "float32").test
    assert np.mean(found.predict(data.x) == data.y) == summary.test_accuracy


def test_probabilities_are_the_softmax_of_the_module(tmp_path):
    trained("with_dropout", run={"dir": str(tmp_path)})
    found, x = load_model(tmp_path), load_dataset(DataConfig(scale="none"), 0, "float32").test.x
    shares, (scaled,) = found.predict_proba(x), found.scaled(x)
    output = found.model.module.eval()(torch.as_tensor(scaled[:]))
    np.testing.assert_allclose(shares, output.softmax(dim=1).detach(), atol=1e-5)
    assert np.array_equal(shares.argmax(axis=1), found.predict(x))


def test_one_output_gives_no_probabilities():
    model = TorchModel(nn.Linear(2, 1))
    with pytest.raises(ConfigError, match=r"one score for each class, got \(3, 1\)"):
        model.predict_logits(model.init(0, "float32"), np.ones((3, 2), np.float32))


@pytest.mark.medium
def test_the_seed_of_the_run_seeds_the_model():
    one, same, other = (trained("with_dropout", run={"seed": seed})[0] for seed in (1, 1, 2))
    assert np.array_equal(one.params, same.params)
    assert not np.allclose(one.params, other.params)


def test_autocast_computes_in_bfloat16_and_keeps_float32():
    seen = []
    trainer = Trainer(config_of("perceptron", model={"autocast": True}), SerialCommunicator())
    trainer.model.module[0].register_forward_hook(lambda *args: seen.append(args[2].dtype))
    assert trainer.run().test_accuracy > 0.8
    assert {*seen} == {torch.bfloat16}
    assert trainer.params.dtype == np.float32


@pytest.mark.medium
def test_images_keep_their_shape():
    _, summary = trained("filters", "images", train={"epochs": 20, "batch": 20})
    assert summary.test_accuracy > 0.8


def test_a_named_model_takes_data_of_pytorch():
    config = config_of("perceptron", "images", train={"epochs": 20, "batch": 20})
    config = config.model_copy(update={"model": Config().model})
    assert Trainer(config, SerialCommunicator()).run().test_accuracy > 0.8


@pytest.mark.medium
def test_targets_may_be_numbers():
    _, summary = trained("line", "targets", train={"epochs": 20, "batch": 20})
    assert summary.final_loss < 1e-3
    assert summary.test_accuracy == 0


@pytest.mark.medium
def test_sequences_are_scored_by_position():
    _, summary = trained("words", "sentences", train={"epochs": 40, "batch": 10})
    assert summary.test_accuracy == 1


@pytest.mark.parametrize("prefetch", [0, 2])
def test_random_transforms_differ_between_epochs_and_agree_between_runs(prefetch):
    def seen():
        config = config_of("perceptron", "Noisy", data={"classes": 2, "prefetch": prefetch})
        trainer, found = Trainer(config, SerialCommunicator()), []
        trainer.model.module.register_forward_pre_hook(lambda m, x: found.append(x[0].numpy()))
        trainer.run()
        return found

    one, again = seen(), seen()
    assert all(np.array_equal(*pair) for pair in zip(one, again, strict=True))
    values = np.concatenate([batch[:, 0] for batch in one[:2]])  # of a whole epoch
    assert not np.isin(values, np.concatenate([batch[:, 0] for batch in one[3:]])).any()


def test_a_gpu_is_refused():
    with pytest.raises(ConfigError, match="'gpu' is for models on arrays"):
        Trainer(config_of("perceptron", train={"device": "gpu"}), SerialCommunicator())


def test_activation_bytes_of_the_backward_pass():
    model = TorchModel(nn.Sequential(nn.Linear(10, 1000), nn.Sigmoid(), nn.Linear(1000, 2)))
    params, batch = model.init(0, "float32"), Batch(np.ones((50, 10), "float32"), np.ones(50, int))
    nbytes = model.activation_bytes(params, batch, np.empty_like(params))
    assert 50 * 1000 * 4 <= nbytes <= 50 * 1100 * 4


@pytest.mark.parametrize(
    ("model", "data", "text"),
    [
        ("nothing_to_train", None, "no parameter that requires a gradient"),
        ("filters", "Noisy", "set data.classes"),
        ("perceptron", "Endless", r"must return one or two data sets .*, got Endless"),
        ("perceptron", "texts", r"must return \(x, y\), "),
    ],
)
def test_unsuitable_models_and_data_are_refused(model, data, text):
    with pytest.raises((ConfigError, DataError), match=text):
        Trainer(config_of(model, data), SerialCommunicator())


def flat_output():
    return nn.Sequential(nn.Linear(3, 1), nn.Flatten(0)), nn.functional.huber_loss


def prices():
    x = np.random.default_rng(0).normal(size=(1000, 3))
    return x, 5e5 + 1e4 * x.sum(axis=1)


@pytest.mark.medium
@pytest.mark.parametrize("factory", ["perceptron", "line", "flat_output"])
def test_regression_on_a_table(tmp_path, factory):
    config = Config(
        run={"dir": str(tmp_path)},
        data={"factory": f"{__name__}:prices"},
        model={"factory": f"{__name__}:{factory}"},
    )
    assert Trainer(config, SerialCommunicator()).run().test_r2 > 0.99
    x, y = prices()
    np.testing.assert_allclose(load_model(tmp_path).predict(x), y, rtol=0.02)
