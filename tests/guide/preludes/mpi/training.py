from pathlib import Path

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.train import load_config, train
from paropt_hpc.train.data import read_digits

short = ["train.epochs=1", "run.dir=runs/digits_dense"]
train(load_config(Path("examples/digits_dense.toml"), short), SerialCommunicator())
samples = read_digits()[0][:5]
