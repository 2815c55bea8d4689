import torch
from _training import assert_two_equal_ranks, network
from _training import step as train_step
from torch.nn.parallel import DistributedDataParallel

torch.distributed.init_process_group("paropt")
model = network()
optimizer = torch.optim.AdamW(model.parameters())


def after_block(text):
    # One test runs the page on a single rank, and only compares the printed lines.
    if "compress_gradients" in text and torch.distributed.get_world_size() > 1:
        train_step(model, optimizer)
        assert_two_equal_ranks(param.grad for param in model.parameters())
