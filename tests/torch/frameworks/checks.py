"""The ranks of ../test_frameworks.py: ``checks.py train|resume|compress FOLDER``."""

import sys
from pathlib import Path

import accelerate
import lightning
import pytest
import torch
import torch.distributed as dist
import trainings
import transformers
from trainings import STEPS, Model, assert_equal_ranks, rows, samples, trained

from paropt_hpc.comm.network.traffic import Traffic
from paropt_hpc.errors import ConfigError
from paropt_hpc.torch import PeriodicSync

NAMES = ["in_trainer", "lora_in_trainer", "in_accelerate", "in_lightning", "in_fabric"]


def gain(model):
    return Model().eval()(samples())["loss"] - model.eval()(samples())["loss"]


def count_bytes():
    """Return a list that gets the bytes of every operation, those of DDP and the framework too."""
    counts, record = [], Traffic.record

    def counting(self, operation, sent, *others, **named):
        counts.append(sent)
        record(self, operation, sent, *others, **named)

    Traffic.record = counting
    return counts


def train(folder):
    dist.init_process_group("paropt")
    counts = count_bytes()
    plain = trainings.make_trainer(Model(), folder / "ddp", rows(), learning_rate=6e-4)
    plain.train()
    assert sum(counts) > STEPS * trained(plain.model).nbytes
    for name in NAMES:
        counts.clear()
        model, log = getattr(trainings, name)(folder / name)
        size = trained(model).nbytes
        # After the training, Lightning's `validate` broadcasts the model.
        sent = sum(counts) - size * (name == "in_lightning")
        assert_equal_ranks(model)
        if dist.get_rank() == 0:
            fewer = 25 if name == "in_accelerate" else 45  # that does not know its last step
            assert 0.9 * sent < log["sync_bytes_sent"] < sent < STEPS * size / fewer, (name, sent)
            assert log["sync_seconds_waited"] > 0
            assert log["sync_ddp_bytes"] > 0.8 * STEPS * size, name
            assert 0 < log["sync_distance"] < 0.5, name
        if isinstance(model, Model):
            assert gain(model) > 0.7 * gain(plain.model), name
        torch.save((trained(model), log.get("scale")), folder / f"{name}-{dist.get_rank()}.pt")
    extend_a_finished_run(folder)
    refuse_whole_gradients(folder)
    refuse_a_checkpoint_of_one_rank(folder)


def resume(folder):
    accelerate.PartialState(cpu=True)  # the framework starts its own backend
    for name in NAMES:
        model, log = getattr(trainings, name)(folder / "resumed" / name, folder / name)
        weights, scale = torch.load(folder / f"{name}-{dist.get_rank()}.pt")
        assert torch.equal(trained(model), weights), name
        assert log.get("scale") == scale, name


def compress_below_2_bits(folder):
    compress(folder, 1)


def compress(folder, bits=4):
    """Train with few bits, and resume in the same processes."""
    dist.init_process_group("paropt")
    trainings.BITS, counts = bits, count_bytes()
    for name in NAMES:
        counts.clear()
        Model.dropout = 0.0 if name in ("in_lightning", "in_fabric") else 0.1  # they save no RNG
        model, log = getattr(trainings, name)(folder / name)
        weights, steps = trained(model), STEPS * (2 if name == "in_fabric" else 1)
        assert_equal_ranks(model)
        assert sum(counts) < (0.14 * steps + 3) * 4 * len(weights), name
        if dist.get_rank() == 0:
            assert log["gradient_bits"] == bits, name
            assert 0.1 * bits * STEPS * len(weights) < log["gradient_bytes_sent"] < sum(counts), (
                name
            )
        resumed, _ = getattr(trainings, name)(folder / "resumed" / name, folder / name)
        assert torch.equal(trained(resumed), weights), name


def extend_a_finished_run(folder):
    trainings.in_lightning(folder / "short", epochs=1)
    model, _ = trainings.in_lightning(folder / "extended", folder / "short")
    assert torch.equal(trained(model), torch.load(folder / "in_lightning-0.pt")[0])


def refuse_whole_gradients(folder):
    class Obvious(transformers.TrainerCallback):
        def on_train_begin(self, *_, model, optimizer, **__):
            self.sync = PeriodicSync(model, optimizer)

        def on_step_end(self, *_, **__):
            self.sync.step()

    def refused():
        return pytest.raises(ConfigError, match="whole gradients between nodes")

    trainer = trainings.make_trainer(Model(), folder / "obvious", rows())
    trainer.add_callback(Obvious)
    with refused():
        trainer.train()
    with refused():
        trainings.for_accelerate.use_periodic_sync(trainer.accelerator)
    trainings.for_transformers.use_periodic_sync(trainer)
    with refused():
        trainer.train()  # it keeps its DDP
    fabric = lightning.Fabric(**trainings.cpus())
    fabric.launch()
    fabric.setup(Model())
    with refused():
        trainings.for_lightning.use_periodic_sync(fabric)
    with pytest.raises(ConfigError, match="each would train alone"):
        trainings.for_lightning.use_periodic_sync(lightning.Fabric(accelerator="cpu", devices=1))


def refuse_a_checkpoint_of_one_rank(folder):
    accelerator, model = accelerate.Accelerator(cpu=True), Model()
    with pytest.raises(ConfigError, match="unknown option steps"):
        trainings.for_accelerate.use_periodic_sync(accelerator, steps=3)
    trainings.for_accelerate.use_periodic_sync(accelerator)
    _, optimizer = accelerator.prepare(model, model.configure_optimizers())

    def loop():
        for _ in range(3):
            optimizer.step()
            if accelerator.is_main_process:
                accelerator.save_state(folder / "alone")

    with pytest.raises(ConfigError, match="all must do so"):
        loop()


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]))
    dist.destroy_process_group()
