"""One training in each framework, with accumulation, mixed precision and frequent evaluations.

Each takes a folder to write to, and one to resume from. It returns the model and its last log.
"""

import math

import accelerate
import lightning
import peft
import torch
import torch.distributed as dist
import transformers
from lightning.fabric.plugins import MixedPrecision
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers.logger import DummyLogger
from torch import nn
from torch.utils.data import DataLoader

from paropt_hpc.torch.integrations import accelerate as for_accelerate
from paropt_hpc.torch.integrations import lightning as for_lightning
from paropt_hpc.torch.integrations import transformers as for_transformers

BITS = None  # if set, compress_gradients takes the place of PeriodicSync
STEPS = 30  # in three epochs, each step of two batches
QUIET = {"enable_progress_bar": False, "enable_model_summary": False}


def use(integration, framework, **options):
    if BITS is None:
        return integration.use_periodic_sync(framework, **options)
    return integration.compress_gradients(framework, BITS, start_steps=2)


def samples():
    generator = torch.Generator().manual_seed(0)
    return torch.randn(160 * dist.get_world_size(), 32, generator=generator)


def rows():
    return [{"x": x} for x in samples()]


def cpus():
    return {"accelerator": "cpu", "devices": dist.get_world_size()}


class Model(lightning.LightningModule):
    dropout = 0.1

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(
            nn.Linear(32, 1200), nn.Dropout(self.dropout), nn.Linear(1200, 1)
        )

    def forward(self, x, return_loss=True):
        return {"loss": (self.layers(x) - x[:, :3].sum(1, keepdim=True)).square().mean()}

    def training_step(self, batch):
        return self(batch)["loss"]

    def validation_step(self, batch):
        assert_equal_ranks(self)
        self.log("error", self(batch)["loss"], sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 3e-4)


class Log(DummyLogger):
    """A logger of Lightning and a tracker of accelerate."""

    def __init__(self):
        super().__init__()
        self.last = {}

    def log_metrics(self, metrics, step=None):
        self.last.update(metrics)

    log = log_metrics


def trained(model):
    return torch.cat([one.detach().flatten() for one in model.parameters() if one.requires_grad])


def assert_equal_ranks(model):
    sums = [None] * dist.get_world_size()
    dist.all_gather_object(sums, trained(model).double().square().sum().item())
    assert len(set(sums)) == 1, sums


def loss_with_overflow(model, batch, number):
    """Only the scaler of the last rank skips a step."""
    overflows = number == 3 and dist.get_rank() == dist.get_world_size() - 1
    return model(batch)["loss"] * (math.inf if overflows else 1)


def make_trainer(model, folder, data, **settings):
    usual = {"use_cpu": True, "bf16": True, "report_to": "none", "disable_tqdm": True}
    usual |= {"gradient_accumulation_steps": 2, "eval_strategy": "steps", "eval_steps": 4}
    arguments = transformers.TrainingArguments(folder, save_steps=12, **usual | settings)
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:16])
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def in_trainer(folder, saved=None):
    trainer = make_trainer(Model(), folder, rows(), learning_rate=6e-4)
    use(for_transformers, trainer)
    trainer.train(saved and f"{saved}/checkpoint-12")
    assert trainer.evaluate()["eval_loss"] == trainer.state.log_history[-3]["eval_loss"]
    return trainer.model, trainer.state.log_history[-2]


def lora_in_trainer(folder, saved=None):
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=32, num_hidden_layers=1, **sizes)
    lora = peft.LoraConfig(task_type="CAUSAL_LM", r=64, target_modules="all-linear")
    model = peft.get_peft_model(transformers.LlamaForCausalLM(config).bfloat16(), lora)
    tokens = (samples().argmax(1, keepdim=True) + torch.arange(3)) % 32
    data = [{"input_ids": row, "labels": row} for row in tokens]
    # The highest loss counts as the best, so that it is not the last.
    best = {"load_best_model_at_end": True, "greater_is_better": True, "eval_steps": 12}
    trainer = make_trainer(model, folder, data, learning_rate=3e-3, **best)
    use(for_transformers, trainer)
    trainer.train(saved and f"{saved}/checkpoint-12")
    last, log = trainer.state.log_history[-2:]
    assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric > last["eval_loss"]
    model.load_adapter(f"{folder}/checkpoint-{STEPS}", "default", is_trainable=True)
    return model, log


def in_accelerate(folder, saved=None):
    accelerator = accelerate.Accelerator(
        cpu=True, mixed_precision="bf16", gradient_accumulation_steps=2
    )
    accelerator.scaler, accelerator.trackers = torch.GradScaler("cpu"), [log := Log()]
    use(for_accelerate, accelerator)
    model = Model()
    wrapped, optimizer, batches, held_out = accelerator.prepare(
        model, model.configure_optimizers(), DataLoader(samples(), 8), DataLoader(samples()[:4])
    )
    scheduler = accelerator.prepare(torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999))
    if saved:
        accelerator.load_state(saved)
    for epoch in range(bool(saved), 3):
        for number, batch in enumerate(batches):
            with accelerator.accumulate(wrapped):
                accelerator.backward(loss_with_overflow(wrapped, batch, number))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            for _ in held_out if number == 9 else ():
                assert_equal_ranks(model)
        if epoch == 0:
            accelerator.save_state(folder)
    assert_equal_ranks(model)
    accelerator.wait_for_everyone()
    accelerator.log({"scale": accelerator.scaler.get_scale()})
    return model, log.last


def in_lightning(folder, saved=None, epochs=3):
    every = ModelCheckpoint(folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=True)
    best = ModelCheckpoint(folder / "best", monitor="error")
    trainer = lightning.Trainer(
        **cpus(),
        **QUIET,
        callbacks=[every, best],
        logger=(log := Log()),
        log_every_n_steps=5,
        max_epochs=epochs,
        accumulate_grad_batches=2,
        precision="bf16-mixed",
        val_check_interval=10,
    )
    use(for_lightning, trainer)
    model, held_out = Model(), DataLoader(samples()[:64], 32)
    path = saved and saved / "epoch=0.ckpt"
    trainer.fit(model, DataLoader(samples(), 8), held_out, ckpt_path=path)
    dist.barrier()
    assert len(list(folder.glob("best/*"))) == 2  # the states of removed checkpoints are gone
    (result,) = trainer.validate(Model(), held_out, best.best_model_path, verbose=False)
    assert result["error"] == best.best_model_score
    return model, log.last


def in_fabric(folder, saved=None):
    precision = MixedPrecision("16-mixed", "cpu", torch.GradScaler("cpu", 64))
    fabric = lightning.Fabric(**cpus(), loggers=[log := Log()], plugins=precision)
    use(for_lightning, fabric, total_steps=STEPS)
    fabric.launch()
    model = Model()
    # Two models, each with its optimizer, as in a GAN.
    pairs = [
        fabric.setup(one, torch.optim.AdamW(one.parameters(), 3e-4)) for one in model.layers[::2]
    ]
    (model.layers[0], first), (model.layers[2], second) = pairs
    batches, held_out = fabric.setup_dataloaders(DataLoader(samples(), 8), DataLoader(range(4)))
    state = {"in": model.layers[0], "out": model.layers[2], "first": first, "second": second}
    if BITS:  # PeriodicSync saves the scaler by itself
        state["scaler"] = precision.scaler
    if saved:
        fabric.load(saved / "state.ckpt", state)
    for epoch in range(bool(saved), 3):
        for number, batch in enumerate(batches):
            fabric.backward(loss_with_overflow(model, batch, number))
            for optimizer in (first, second) if number % 2 else ():
                optimizer.step()
                optimizer.zero_grad()
            for _ in held_out if number == 9 else ():
                assert_equal_ranks(model)
        if epoch == 0:
            fabric.save(folder / "state.ckpt", state)
    fabric.log("scale", precision.scaler.get_scale())
    return model, log.last
