import torch
from _training import check_block, network
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("paropt")
model = network()
optimizer = torch.optim.AdamW(model.parameters())


def after_block(text):
    check_block(text, globals())
