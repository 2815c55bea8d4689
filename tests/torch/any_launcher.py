"""Train in several ways, each with a checkpoint halfway; write the results to a folder."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import paropt_hpc
from paropt_hpc.exchange import Dense
from paropt_hpc.torch import PeriodicSync, largest_changes, node_group
from paropt_hpc.torch.hooks import QuantizeState, TopKState, quantize_hook, topk_hook

HALVES = range(5), range(5, 10)


def network():
    torch.manual_seed(dist.get_rank())
    return nn.Sequential(nn.Linear(99, 99), nn.BatchNorm1d(99), nn.Linear(99, 99))


def train(model, optimizer, step):
    x = torch.randn(8, 99, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()


def periodic(folder, team=None, **options):
    for steps in HALVES:
        model = (
            network() if team is None else DistributedDataParallel(network(), process_group=team)
        )
        optimizer = torch.optim.AdamW(model.parameters())
        sync = PeriodicSync(model, optimizer, **options)
        assert sync.load(folder, missing_ok=True) == steps.start
        for step in steps:
            train(model, optimizer, step)
            sync.step()
            dist.all_reduce(torch.ones(1))  # while a message is under way
        sync.save(folder)
    sync.synchronize()
    return model.state_dict() | {"bytes": sync.bytes_sent}


def hooked(folder, make, hook):
    for steps in HALVES:
        model = DistributedDataParallel(network(), bucket_cap_mb=0.02)
        model.register_comm_hook(state := make(), hook)
        if steps.start:
            dcp.load({"model": model, "hook": state}, checkpoint_id=folder / str(steps.start))
        for step in steps:
            train(model, torch.optim.SGD(model.parameters(), 0.1), step)
        dcp.save({"model": model, "hook": state}, checkpoint_id=folder / str(steps.stop))
    return model.state_dict()


def main(backend):
    dist.init_process_group(backend)
    folder, ranks = Path(backend), list(range(dist.get_world_size()))
    pair, _ = dist.new_subgroups_by_enumeration([ranks[first : first + 2] for first in ranks[::2]])
    results = {
        "node": dist.get_process_group_ranks(node_group()),
        "default": periodic(folder / "default"),
        "dense": periodic(folder / "dense", exchange=Dense, outer_momentum=0.5),
        "sparse": periodic(folder / "sparse", exchange=largest_changes),
        "teams": periodic(folder / "teams", pair),
        "group": periodic(folder / f"group{dist.get_rank() // 2}", group=pair),
        "topk": hooked(folder / "topk", TopKState, topk_hook),
        "int8": hooked(folder / "int8", QuantizeState, quantize_hook),
    }
    used = {"package": paropt_hpc.__file__, "mpi": "mpi4py.MPI" in sys.modules}
    torch.save(used | {"results": results}, folder / f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
