"""A training that may end at any time, and resumes on any number of ranks.

mpiexec -n 2 python examples/resume.py FOLDER [STEPS]
paropt submit --nodes 2-4 --time 2h -- python examples/resume.py FOLDER

Elastic torchrun restarts all workers when a node leaves or joins. Run this on each node:

export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1  # a fresh store, without the addresses of dead workers
options="--rdzv-backend c10d --rdzv-endpoint node01:29400 --rdzv-id run --max-restarts 100"
torchrun --nnodes 2:4 --nproc-per-node 8 $options examples/resume.py FOLDER

All nodes must share FOLDER, and node01 must stay up. The backend is then gloo or NCCL.
"""

import sys

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn

from paropt_hpc.torch import Checkpointer, PeriodicSync

folder, steps = sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else 1000
dist.init_process_group("gloo" if dist.is_torchelastic_launched() else "paropt")
rank, size = dist.get_rank(), dist.get_world_size()
pixels, y = map(torch.tensor, load_digits(return_X_y=True))
x, known = pixels.float() / 16, 1500
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
sync = PeriodicSync(model, optimizer)

checkpointer = Checkpointer(folder, sync, minutes=1)
for step in range(checkpointer.load(), steps):
    torch.manual_seed(step)  # the same samples on any number of ranks
    batch = torch.randint(known, (96,))[rank::size]
    loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    sync.step()
    checkpointer.step()  # after a signal it saves, and exits with status 75
    if rank == 0 and step % 200 == 0:
        print(f"step {step}, {size} ranks, loss {loss.item():.3f}", flush=True)
sync.synchronize()
checkpointer.save()
checkpointer.close()

if rank == 0:
    accuracy = (model(x[known:]).argmax(1) == y[known:]).float().mean()
    print(f"{accuracy:.0%} of unseen digits read correctly")
dist.destroy_process_group()
