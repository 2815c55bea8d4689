import torch
import torch.distributed as dist

from paropt_hpc.torch import PeriodicSync

dist.init_process_group("paropt")
torch.set_num_threads(1)
torch.manual_seed(dist.get_rank())  # this rank's samples
layers = [torch.nn.Linear(20, 256), torch.nn.ReLU(), torch.nn.Linear(256, 1)]
model = torch.nn.Sequential(*layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
steps = 1000
# In the place of DistributedDataParallel.
sync = PeriodicSync(model, optimizer, total_steps=steps)
for _ in range(steps):
    x = torch.randn(64, 20)
    optimizer.zero_grad()
    loss = torch.nn.functional.mse_loss(model(x), x[:, :3].sum(dim=1, keepdim=True))
    loss.backward()
    optimizer.step()
    sync.step()  # sends a quarter of the model's changes, in the background
sync.synchronize()  # before the model is evaluated or saved
if dist.get_rank() == 0:
    print(f"{dist.get_world_size()} ranks, loss {loss.item():.2f}")
dist.destroy_process_group()
