"""A plain PyTorch script in one process; torch_server.py distributes it by changing six lines."""

import torch
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split
from torch import nn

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
for batch in batches:
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
    optimizer.step()
    decay.step()

accuracy = (model(x_test).argmax(1) == y_test).float().mean()
print(f"{accuracy:.1%} of unseen digits read correctly")
