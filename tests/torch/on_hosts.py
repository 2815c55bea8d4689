"""A rank of test_hosts.py: it reports where it listens, or its error.

Its process group stands in for NCCL, which finds its interface without gloo's variable.
"""

import json
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.errors import RankFailed
from paropt_hpc.torch import Checkpointer, PeriodicSync, compress_gradients
from paropt_hpc.torch.connection import connect


def start(init_method: str) -> None:
    before, os.environ["GLOO_SOCKET_IFNAME"] = os.environ.get("GLOO_SOCKET_IFNAME"), "eth0"
    dist.init_process_group("gloo", init_method, timeout=timedelta(minutes=10))
    del os.environ["GLOO_SOCKET_IFNAME"]
    os.environ.update({"GLOO_SOCKET_IFNAME": before} if before else {})


def train() -> list[float]:
    """Return sums that must be equal on all ranks."""
    model = DistributedDataParallel(torch.nn.Linear(128, 128))
    state = compress_gradients(model, 4)
    model(torch.full((128,), 1.0 + dist.get_rank())).sum().backward()
    assert state.bits == 4
    Checkpointer("replicated", state, model=model).save()
    alone = torch.nn.Linear(128, 128)
    sync = PeriodicSync(alone, optimizer := torch.optim.SGD(alone.parameters(), 0.1))
    alone(torch.full((128,), 1.0 + dist.get_rank())).sum().backward()
    optimizer.step()
    sync.step()
    sync.synchronize()
    Checkpointer("periodic", sync).save()
    return [model.module.weight.grad.sum().item(), alone.weight.sum().item()]


if __name__ == "__main__":
    start(sys.argv[1])
    try:
        report = {"sums": train(), "address": connect().comm.transport.address}
    except RankFailed as error:
        report = {"error": str(error)}
    print(json.dumps(report))
    if "sums" in report:
        dist.destroy_process_group()
