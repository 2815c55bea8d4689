"""Runs on a GPU, compared with the same runs on the host."""

import cupy
import numpy as np
import pytest

from paropt_hpc.comm.gpu import staging
from paropt_hpc.exchange import Dense
from paropt_hpc.kernels import device
from paropt_hpc.train import SGD, AllReduce, Config, Trainer

pytestmark = pytest.mark.mpi

WAYS = {
    "dense": {},
    "nccl": {"exchange": {"algorithm": "nccl"}},
    "accumulated": {"train": {"accumulate": 3, "optimizer": "adam", "lr": 0.01, "clip_norm": 1.0}},
    "float16": {"exchange": {"dtype": "float16"}},
    "bfloat16": {"exchange": {"dtype": "bfloat16"}, "train": {"accumulate": 2}},
    "topk": {"compress": {"method": "topk", "density": 0.1, "momentum_correction": True}},
    "topk, split": {
        "compress": {"method": "topk", "density": 0.1, "values": "float16"},
        "exchange": {"scheme": "reselect"},
    },
    "randomk": {"compress": {"method": "randomk", "density": 0.3}},
    "quantize": {"compress": {"method": "quantize", "values": "int8"}},
    "few bits": {"exchange": {"name": "few-bits"}},
    "localsgd": {"strategy": {"name": "localsgd", "period": 5, "outer_momentum": 0.3}},
    "localsgd, topk": {
        "strategy": {"name": "localsgd", "period": 3},
        "compress": {"method": "topk", "density": 0.2},
    },
    "gossip": {"strategy": {"name": "gossip", "topology": "one-peer-exponential"}},
    "gossip momentum": {"strategy": {"name": "gossip"}},
    "gossip bits": {"strategy": {"name": "gossip", "bits": 4, "overlap": True}},
    "tracking": {"strategy": {"name": "gossip", "tracking": True, "order": "combine-then-adapt"}},
    "push-sum": {"strategy": {"name": "push-sum", "topology": "exponential"}},
    "choco": {"strategy": {"name": "choco"}, "compress": {"method": "topk", "density": 0.2}},
}
# On more than two ranks.
NONDETERMINISTIC = {
    "server": {"strategy": {"name": "parameter-server", "staleness_policy": "wait"}},
    "server, speculating": {
        "strategy": {
            "name": "parameter-server",
            "staleness_policy": "speculate",
            "synchronous_steps": 2,
        }
    },
    "server, topk": {
        "strategy": {"name": "parameter-server", "servers": 1, "group": 2},
        "compress": {"method": "topk", "density": 0.2},
    },
    "async-gossip": {"strategy": {"name": "async-gossip", "lead": 2}},
}


def config_of(way, on, **run):
    sections = {name: dict(values) for name, values in (WAYS | NONDETERMINISTIC)[way].items()}
    if on == "cpu" and way == "nccl":
        del sections["exchange"]
    defaults = {"epochs": 2, "batch": 360, "lr": 0.05, "device": on}
    sections["train"] = defaults | sections.get("train", {})
    sections.setdefault("model", {"hidden": [64]})  # large enough to be compressed
    sections["checkpoint"] = {"every_epochs": 1}
    sections["run"] = {name: str(v) if name == "dir" else v for name, v in run.items()}
    return Config.model_validate(sections)


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(staging, "STAGE_BYTES", 1000)


@pytest.mark.parametrize("way", WAYS)
def test_a_run_on_a_gpu_gives_the_result_of_the_host(way, comm):
    there = Trainer(config_of(way, "gpu"), comm)
    found = there.run()
    assert isinstance(there.params, cupy.ndarray)
    assert isinstance(there.step.gradient, cupy.ndarray)
    assert there.params.device.id == comm.node_rank % device.count()
    bits = comm.allgather_bytes(there.params.get().view(np.uint8))
    assert all(other.tobytes() == bits[0].tobytes() for other in bits)
    expected = Trainer(config_of(way, "cpu"), comm).run()
    assert found.final_loss == pytest.approx(expected.final_loss, rel=0.02)
    assert found.test_accuracy == pytest.approx(expected.test_accuracy, abs=0.02)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_an_overflow_of_the_communication_dtype_is_skipped_by_all(dtype, comm):
    strategy = AllReduce(comm, SGD(1.0), Dense(comm, dtype), skip_nonfinite=True)
    params = cupy.zeros(20, np.float32)
    strategy.start(params)
    largest = 3.4e38 if comm.rank == comm.size - 1 else 1.0  # finite as float32
    strategy.step(params, cupy.asarray(np.full(20, largest, np.float32)))
    assert strategy.skipped == 1
    assert not params.get().any()
    strategy.step(params, cupy.asarray(np.full(20, 0.5, np.float32)))
    np.testing.assert_array_equal(params.get(), np.full(20, -0.5))


@pytest.mark.slow
@pytest.mark.parametrize("way", NONDETERMINISTIC)
def test_asynchronous_strategies_learn_on_a_gpu(way, comm):
    config = config_of(way, "gpu")
    train = {"epochs": 8, "batch": 60, "lr": 0.1, "momentum": 0.5}
    updated = {
        "train": config.train.model_copy(update=train),
        "model": config.model.model_copy(update={"hidden": [64]}),
    }
    trainer = Trainer(config.model_copy(update=updated), comm)
    assert trainer.run().test_accuracy > 0.85
    bits = comm.allgather_bytes(trainer.params.get().view(np.uint8))
    assert all(other.tobytes() == bits[0].tobytes() for other in bits)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["topk", "push-sum", "server, topk"])
@pytest.mark.parametrize(("first", "second"), [("gpu", "cpu"), ("cpu", "gpu")])
def test_a_run_resumes_on_the_other_device(way, first, second, comm, folder):
    whole = config_of(way, second)
    half = config_of(way, first, dir=folder)
    half = half.model_copy(update={"train": half.train.model_copy(update={"epochs": 1})})
    Trainer(half, comm).run()
    trainer = Trainer(config_of(way, second, dir=folder, resume=True, overwrite=True), comm)
    found = trainer.run()
    assert device.is_device(trainer.params) == (second == "gpu")
    assert found.final_loss == pytest.approx(Trainer(whole, comm).run().final_loss, rel=0.02)
