import torch
from _training import check_block, network
from torch.nn.parallel import DistributedDataParallel

model = network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)


def after_block(text):
    check_block(text, globals())
