import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("paropt")  # was "gloo"
torch.manual_seed(dist.get_rank())  # each rank draws other batches
pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
x, x_test, y, y_test = train_test_split(pixels.float() / 16, labels, random_state=0)

model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
for batch in torch.randint(len(y), (600, 32)):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
    optimizer.step()

if dist.get_rank() == 0:
    accuracy = (model.module(x_test).argmax(1) == y_test).float().mean()
    print(f"{dist.get_world_size()} ranks, {accuracy:.0%} of unseen digits read correctly")
dist.destroy_process_group()
