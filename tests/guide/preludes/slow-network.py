import torch
import torch.distributed.checkpoint
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("paropt")
model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(3)))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
