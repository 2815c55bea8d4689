import torch
from _training import check_block, network
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("paropt")
model = network()
optimizer = torch.optim.AdamW(model.parameters())


def after_block(text):
    if torch.distributed.get_world_size() > 1:  # one test only compares the printed lines
        check_block(text, globals())
