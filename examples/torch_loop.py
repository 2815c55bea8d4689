import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn

from paropt_hpc.comm import world
from paropt_hpc.compress import TopK
from paropt_hpc.train import AllReduce, Replica

torch.set_num_threads(1)
pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
x, x_test, y, y_test = train_test_split(pixels.float() / 16, labels, random_state=0)

with world() as comm:
    torch.manual_seed(comm.rank)  # each rank draws other batches
    model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    replica = Replica(AllReduce(comm, exchange=TopK(0.1, bits=2)), model.parameters())
    for batch in torch.randint(len(y), (600, 32)):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        if replica.step(p.grad for p in model.parameters()):  # a tenth is sent, the rest later
            optimizer.step()
    if comm.rank == 0:
        accuracy = (model(x_test).argmax(1) == y_test).float().mean()
        print(f"{comm.size} ranks, {accuracy:.0%} of unseen digits read correctly")
