"""The PyTorch script of bench_node_failure.py: ``node_failure_training.py SEED STEPS``."""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from paropt_hpc.torch import Checkpointer, PeriodicSync


def main(seed: int, steps: int) -> None:
    """Learn the noisy labels of a fixed network, from the same samples on any number of ranks."""
    dist.init_process_group("paropt")
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    x = torch.randn(50_000, 32)
    y = ((x @ torch.randn(32, 16)).tanh() @ torch.randn(16, 10) + torch.randn(len(x), 10)).argmax(1)
    torch.manual_seed(seed)
    batches = torch.randint(len(x), (steps, 192))[:, rank::size]
    model = nn.Sequential(nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    sync = PeriodicSync(model, optimizer)
    checkpointer = Checkpointer("run/checkpoints", sync, minutes=0.005)
    with Path("progress").open("a", buffering=1, encoding="utf-8") as progress:
        for batch in batches[checkpointer.load() :]:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
            sync.step()
            checkpointer.step()
            if rank == 0:
                print(sync.steps, file=progress)
    sync.synchronize()
    if rank == 0:
        summary = {"final_loss": nn.functional.cross_entropy(model(x), y).item(), "ranks": size}
        Path("run/summary.json").write_text(json.dumps(summary), "utf-8")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
