"""Old calls, subclasses and settings do what they did, and name today's way."""

import pickle
import tomllib

import numpy as np
import pytest

from paropt_hpc import comm as collectives
from paropt_hpc import kernels, train
from paropt_hpc.comm import SerialCommunicator, topology
from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError
from paropt_hpc.settings import to_toml, validate

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")


def config_of(text):
    return validate(train.Config, tomllib.loads(text.replace(" ", "\n")), "run.toml")


def test_the_arguments_of_all_reduce_become_an_exchange():
    comm, compressor = SerialCommunicator(), TopK(0.1)
    with pytest.deprecated_call(match="exchange="):
        old = train.AllReduce(comm, compressor=compressor, sparse_scheme="split", local_clip_norm=2)
    assert (old.compressor, old.exchange.scheme, old.exchange.clip_norm) == (compressor, "split", 2)
    assert train.AllReduce(comm, None, None, "ring").exchange.algorithm == "ring"
    assert train.AllReduce(comm, wire="float16").skip_nonfinite
    with pytest.raises(ConfigError, match="pass only the exchange"):
        train.AllReduce(comm, exchange=old.exchange, wire="float16")


def test_local_sgd_in_its_old_form_has_heavy_ball_momentum():
    strategy = train.LocalSGD(SerialCommunicator(), train.SGD(1.0, 0.0), 1, 1.0, 0.5)
    strategy.start(params := np.zeros(1))
    for _ in range(2):
        strategy.step(params, np.ones(1))
    assert params[0] == -(1 + 1.5)


def test_a_state_that_a_program_has_kept_itself():
    strategy = train.AllReduce(SerialCommunicator(), wire="float16")
    strategy.start(np.zeros(3, np.float32))
    state = strategy.state_dict()
    state["loss_scale"] = state.pop("exchange")["loss_scale"] | {"scale": 8.0}
    strategy.load_state_dict(state)
    assert strategy.exchange.loss_scale.scale == 8


def test_subclasses_with_old_methods_are_called_and_reach_their_bases():
    with pytest.deprecated_call(match=r"Sign\._apply is deprecated; use Sign\.apply"):

        class Sign(train.SGD):
            def _apply(self, xp, params, gradient):
                super()._apply(xp, params, xp.sign(gradient))

    class Doubling(TopK):
        def _pick(self, vector, residual):
            return super()._pick(2 * vector, residual)

    class Lonely(train.AllReduce):
        meets = property(lambda self: not super().meets)

    Sign(0.5, 0.0).update(params := np.zeros(2), np.array([7.0, -3.0]))
    assert params.tolist() == [-0.5, 0.5]
    compressor = Doubling(0.5)
    compressor.start(2, np.dtype(float))
    compressor.compress(np.array([1.0, 3.0]))
    assert compressor.residual.tolist() == [2, 0]
    assert not Lonely(SerialCommunicator()).synchronizes


def test_a_model_and_a_trainer_with_the_old_methods(monkeypatch):
    class Model(train.Softmax):
        def connect(self, reduce):
            reduce(np.ones(1))
            seen.append("connected")

        def loss_and_grad(self, params, batch, out=None):
            return super().loss_and_grad(params, batch, out)

    class Trainer(train.Trainer):
        def step(self, shard, number, *args, **kwargs):
            seen.append(number)
            return super().step(shard, number, *args, **kwargs)

    seen = []
    monkeypatch.setattr(train, "own", lambda **sizes: Model(**sizes), raising=False)
    trainer = Trainer(
        config_of("model.name='paropt_hpc.train:own' train.epochs=1"), SerialCommunicator()
    )
    summary = trainer.run()
    assert seen == ["connected", *range(summary.steps)]
    assert trainer.timeline.calls["compute"] == summary.steps
    assert summary.test_accuracy > 0.8
    assert summary.comm_jitter == summary.comm_variation


def test_collectives_under_their_old_names():
    comm, x, out = SerialCommunicator(), np.array([1.0, 3.0]), np.empty(2)
    assert collectives.neighbor_exchange(comm, x, topology.make("ring", 1), out=out) is out
    assert out.tolist() == [1, 3]
    compressor = TopK(0.5)
    compressor.start(2, x.dtype)
    collectives.sparse_allreduce(comm, compressor.compress(x), out, bucket=1)
    assert out.tolist() == [0, 3]
    comm.iallreduce = lambda buffer, op, *others: op
    assert comm.start(x) == "mean"
    assert collectives.grid_shape(12, stage=2, tensor=3) == (2, 2, 3)


def test_the_libsvm_kernel():
    arrays = [np.zeros(2, dtype) for dtype in (np.float64, np.int64, np.int32, np.float32)]
    assert kernels.libsvm.parse(b"1 3:0.5\n-1 1:2\n", *arrays) == (2, 2)
    assert [array.tolist() for array in arrays] == [[1, -1], [1, 2], [2, 0], [0.5, 2]]


def test_pickles_find_classes_under_their_old_paths():
    assert pickle.loads(b"cparopt_hpc.train.layers\nDense\n.") is train.Linear


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("strategy.wire='bfloat16'", "exchange.dtype='bfloat16'"),
        ("data.format='own:data'", "data.factory='own:data'"),
        ("train.optimizer='adam' train.momentum=0.5", "train.optimizer='adam'"),
        ("strategy.name='gossip' strategy.algorithm='ring'", "strategy.name='gossip'"),
        (
            "compress.method='topk' compress.clip_norm=2",
            "compress.method='topk' exchange.clip_norm=2",
        ),
    ],
)
def test_old_settings_equal_new_ones(old, new):
    with pytest.deprecated_call(match=old.split()[-1].partition("=")[0]):
        assert config_of(old) == config_of(new)


def test_settings_without_a_successor_come_back():
    config = config_of("model.name='cnn' compress.method='topk' compress.min_entries=9")
    assert train.Config.model_validate(tomllib.loads(to_toml(config))) == config
    assert (config.model.name, config.compress.min_entries) == ("cnn", 9)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("strategy.wire='float16' exchange.dtype='full'", "both are set"),
        ("strategy.wire='float16' strategy.name='gossip'", "needs strategy.name = 'allreduce'"),
        ("strategy.wire='float16' compress.method='topk'", "dtype does nothing"),
        ("compress.values='int8'", "values does nothing"),
        ("model.norm='layer'", "model.norm should be"),
        ("model.name='cnn' model.hidden2=[2]", "did you mean model.hidden"),
    ],
)
def test_wrong_old_settings_are_still_refused(text, message):
    with pytest.raises(ConfigError, match=message):
        config_of(text)
