import torch
import torch.distributed.checkpoint
from _training import check_block, network
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("paropt")
model = network()
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)


def after_block(text):
    check_block(text, globals())
