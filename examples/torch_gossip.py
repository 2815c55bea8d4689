"""A plain PyTorch loop that gossips on a mesh; each rank sees only some of the ten digits.

mpiexec -n 4 python -m mpi4py examples/torch_gossip.py
"""

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn

from paropt_hpc import Averager
from paropt_hpc.comm import world

torch.set_num_threads(1)
pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
x, x_test, y, y_test = train_test_split(pixels.float() / 16, labels, random_state=0)

with world() as comm:
    torch.manual_seed(0)  # all ranks start from the same model
    own = y.argsort().tensor_split(comm.size)[comm.rank]
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9)
    # On a cluster the mesh joins nodes, whose ranks are averaged exactly.
    gossip = Averager(comm, method="gossip", hierarchical=comm.shape.nodes > 1)
    for batch in own[torch.randint(len(own), (800, 32))]:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        gossip.gradients(model)  # exchanges one message with each neighbor
        optimizer.step()
        gossip(model, out=model)  # mixes the parameters with those of the neighbors
    gossip.finish(model, out=model)  # their mean, on all ranks
    if comm.rank == 0:
        accuracy = (model(x_test).argmax(1) == y_test).float().mean()
        print(f"{comm.size} ranks, {accuracy:.0%} of unseen digits read correctly")
