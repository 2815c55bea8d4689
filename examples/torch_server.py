"""The script torch_plain.py with a parameter server, whose first worker is four times slower.

mpiexec -n 8 python -m mpi4py examples/torch_server.py

The last rank serves. It deals out the parts of each batch, so the straggler gets fewer of them, and
every update still has all classes. The sleep only imitates a larger model on uneven machines.
"""

import time

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn

from paropt_hpc import ParameterServer, Replica, world

torch.set_num_threads(1)
torch.manual_seed(0)
pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
x, x_test, y, y_test = train_test_split(pixels.float() / 16, labels, random_state=0)

# Seven shards, sorted by class. Each of 800 batches has 16 samples of every shard.
shards = y.argsort().tensor_split(7)
batches = torch.hstack([shard[torch.randint(len(shard), (800, 16))] for shard in shards])

model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(batches))
replica = Replica(ParameterServer(world(), optimizer, scheduler=decay), model)
for batch in replica.batches(batches):
    time.sleep(0.04 if replica.strategy.comm.rank == 0 else 0.01)
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
    replica.step()

accuracy = (model(x_test).argmax(1) == y_test).float().mean()
if replica.strategy.comm.rank == 0:
    print(f"{accuracy:.1%} of unseen digits read correctly")
