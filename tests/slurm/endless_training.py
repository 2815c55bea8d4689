"""Trains until a signal comes: ``endless_training.py lightning`` or ``transformers``."""

import sys
from pathlib import Path

import torch

SAMPLES = torch.randn(1000, 4)


def loss_of(output):
    Path("started").touch()
    return output.square().mean()


def with_lightning():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, x):
            return loss_of(self.layer(x))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    trainer = lightning.Trainer(max_steps=10**8, logger=False, enable_progress_bar=False)
    trainer.fit(Model(), torch.utils.data.DataLoader(SAMPLES))


def with_transformers():
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": loss_of(super().forward(x))}

    options = {"use_cpu": True, "enable_jit_checkpoint": True, "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", max_steps=10**8, **options)
    transformers.Trainer(Model(4, 1), arguments, train_dataset=[{"x": x} for x in SAMPLES]).train()


if __name__ == "__main__":
    {"lightning": with_lightning, "transformers": with_transformers}[sys.argv[1]]()
