import torch
from _training import check_block
from torch.nn.parallel import DistributedDataParallel

model = torch.nn.Sequential(torch.nn.Linear(96, 2), torch.nn.BatchNorm1d(2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def after_block(text):
    check_block(text, globals())
