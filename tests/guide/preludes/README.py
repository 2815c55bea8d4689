import torch
from _training import check_block, network
from torch.nn.parallel import DistributedDataParallel

model = network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
model(torch.ones(4, 96)).sum().backward()


def after_block(text):
    check_block(text, globals())
    globals()["model"] = getattr(model, "module", model)
