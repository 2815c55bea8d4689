"""The ranks of ../test_frameworks.py, in set-ups that go wrong: ``guards.py FOLDER``."""

import logging
import math
import shutil
import signal
import sys
import warnings
from pathlib import Path

import accelerate
import lightning
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EMAWeightAveraging, ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset
from trainings import (
    QUIET,
    Model,
    assert_equal_ranks,
    cpus,
    for_accelerate,
    for_lightning,
    for_transformers,
    make_trainer,
    rows,
    samples,
    trained,
)

from paropt_hpc.errors import ConfigError, DivergenceError

said = []
handler = logging.Handler(logging.WARNING)
handler.emit = lambda record: said.append(record.getMessage())
logging.getLogger("paropt_hpc").addHandler(handler)
warnings.showwarning = lambda message, *_, **__: said.append(str(message))


def assert_said(*words, times=1):
    found = [text for text in said if all(word in text for word in words)]
    assert dist.get_rank() > 0 or len(found) == times, (words, said)


def accelerated(data=None):
    accelerator = accelerate.Accelerator(cpu=True)
    driver = for_accelerate.use_periodic_sync(accelerator)
    return accelerator, driver, *accelerator.prepare(Model(), DataLoader(data or samples(), 8))


def epoch(accelerator, model, optimizer, batches):
    for batch in batches:
        optimizer.zero_grad()
        accelerator.backward(model(batch)["loss"])
        optimizer.step()


def an_optimizer_that_is_not_prepared_is_an_error(_):
    accelerator, _, model, batches = accelerated()
    with pytest.raises(ConfigError, match=r"accelerator\.prepare.*compress_gradients\(accel"):
        epoch(accelerator, model, torch.optim.AdamW(model.parameters()), batches)


def a_second_optimizer_exchanges_in_every_step(_):
    accelerator, driver, model, batches = accelerated()
    for stage in 1, 2:
        optimizer = accelerator.prepare(torch.optim.AdamW(model.parameters(), 1e-4))
        before = driver.report().bytes_sent
        epoch(accelerator, model, optimizer, batches)
        assert driver.report().steps == stage * len(batches)
        assert driver.report().bytes_sent > before
    assert_said("PeriodicSync", times=0)


def the_next_fold_exchanges_in_every_step(_):
    accelerator, driver, model, batches = accelerated()
    for fold in 1, 2:
        optimizer = accelerator.prepare(torch.optim.AdamW(model.parameters(), 1e-4))
        epoch(accelerator, model, optimizer, batches)
        assert driver.report().steps == fold * len(batches)
        model = accelerator.prepare(Model())


def no_exchange_comes_between_the_passes_of_a_generator(_):
    """In float64 an arrival counts as a change in place, which autograd would refuse."""
    accelerator = accelerate.Accelerator(cpu=True)
    driver = for_accelerate.use_periodic_sync(accelerator)

    def prepared():
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)).double()
        return accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1e-5))

    (generator, g), x = prepared(), torch.randn(4, 8).double()
    generator(x).sum().backward(), g.step()
    critic, d = prepared()
    for step in range(14):
        fake = generator(x) if step > 8 else x
        critic(fake.detach()).sum().backward(), d.step()
        if step > 8:
            critic(fake).sum().backward(), g.step()
    assert driver.report().steps >= 6


def dispatched_batches_are_named(_):
    class Stream(IterableDataset):
        def __iter__(self):
            return iter(samples())

    accelerator, _, model, batches = accelerated(Stream())
    epoch(accelerator, model, accelerator.prepare(torch.optim.SGD(model.parameters())), batches)
    assert_said("between nodes", "dispatch_batches=False")


def in_lightning(*callbacks, **settings):
    trainer = lightning.Trainer(
        **cpus(), **QUIET, logger=False, callbacks=list(callbacks), **settings
    )
    for_lightning.use_periodic_sync(trainer)
    return trainer


def a_plain_optimizer_in_lightning_exchanges_and_averages_end_equal(_):
    class Manual(Model):
        automatic_optimization = False

        def training_step(self, batch):
            optimizer = self.optimizers(use_pl_optimizer=False)
            optimizer.zero_grad()
            self.manual_backward(self(batch)["loss"])
            optimizer.step()

    for model, callbacks in (Manual(), ()), (Model(), [EMAWeightAveraging(decay=0.9)]):
        trainer = in_lightning(*callbacks, max_epochs=1, enable_checkpointing=False)
        trainer.fit(model, DataLoader(samples(), 8))
        assert trainer.periodic_sync.report().steps == 20
        assert_equal_ranks(model)
    assert_said("of the run", times=2)
    assert_said("collective", times=0)
    assert_said("without an exchange", times=0)


def lightning_stops_all_ranks_in_one_step_after_a_signal(_):
    class Signal(lightning.Callback):
        def on_train_batch_start(self, trainer, module, batch, number):
            if number == 3 and trainer.global_rank == 0:
                signal.raise_signal(signal.SIGTERM)

    trainer = in_lightning(Signal(), max_epochs=1, enable_checkpointing=False)
    with pytest.raises(SystemExit):
        trainer.fit(Model(), DataLoader(samples(), 8))
    assert trainer.global_step == 6


def a_folder_of_other_weights_is_not_used(folder):
    class Remembers(Model):
        def on_train_start(self):
            self.first = trained(self)

    saver = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_last=True)
    in_lightning(saver, max_epochs=2).fit(Model(), DataLoader(samples(), 32))
    for rolled_back in False, True:
        if rolled_back and dist.get_rank() == 0:
            shutil.copy(folder / "epoch=0.ckpt", folder / "last.ckpt")
        dist.barrier()
        trainer, model = in_lightning(max_epochs=3, enable_checkpointing=False), Remembers()
        trainer.fit(model, DataLoader(samples(), 32), ckpt_path=folder / "last.ckpt")
        assert_said("last.ckpt.periodic-sync was saved with other weights", times=rolled_back)
    expected = Model()
    expected.load_state_dict(torch.load(folder / "epoch=0.ckpt")["state_dict"])
    assert torch.equal(model.first, trained(expected))


def a_framework_does_not_save_a_state_that_is_not_finite(folder):
    accelerator, _, model, batches = accelerated()
    optimizer = accelerator.prepare(torch.optim.AdamW(model.parameters()))
    epoch(accelerator, model, optimizer, batches)
    accelerator.save_state(folder)
    written = (folder / "optimizer.bin").read_bytes()
    if dist.get_rank() == 1:
        next(iter(optimizer.state.values()))["exp_avg"].fill_(math.nan)
    with pytest.raises(DivergenceError, match="on rank 1; nothing is saved"):
        accelerator.save_state(folder)
    assert (folder / "optimizer.bin").read_bytes() == written


def trainer_warns_of_a_short_run(folder):
    trainer = make_trainer(Model(), folder, rows(), max_steps=6, eval_strategy="no")
    for_transformers.use_periodic_sync(trainer)
    trainer.create_accelerator_and_postprocess()  # as each trial of hyperparameter_search does
    trainer.train()
    assert_said("of the run")
    assert_said("collective", times=0)


if __name__ == "__main__":
    dist.init_process_group("paropt")
    for check in (
        an_optimizer_that_is_not_prepared_is_an_error,
        a_second_optimizer_exchanges_in_every_step,
        the_next_fold_exchanges_in_every_step,
        no_exchange_comes_between_the_passes_of_a_generator,
        dispatched_batches_are_named,
        a_framework_does_not_save_a_state_that_is_not_finite,
        trainer_warns_of_a_short_run,
        a_plain_optimizer_in_lightning_exchanges_and_averages_end_equal,
        a_folder_of_other_weights_is_not_used,
        lightning_stops_all_ranks_in_one_step_after_a_signal,
    ):
        said.clear()
        check(Path(sys.argv[1], check.__name__))
    dist.destroy_process_group()
