import torch
from torch.nn.parallel import DistributedDataParallel

model = torch.nn.Sequential(torch.nn.Linear(8, 2), torch.nn.BatchNorm1d(2))
