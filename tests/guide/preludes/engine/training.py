from pathlib import Path

import torch

from paropt_hpc.comm import world
from paropt_hpc.train import load_config, train
from paropt_hpc.train.data import read_digits

short = ["train.epochs=1", "run.dir=runs/digits_dense"]
with world() as comm:
    train(load_config(Path("examples/digits_dense.toml"), short), comm)
samples = read_digits()[0][:5]

model, epochs = torch.nn.Linear(4, 2), 2
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
loader = torch.utils.data.DataLoader([(torch.randn(4), i % 2) for i in range(20)], 8, shuffle=True)
