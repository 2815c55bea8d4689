"""On two ranks: ``write`` checkpoints of PeriodicSync and Checkpointer, or ``check FOLDER...``."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from paropt_hpc.torch import Checkpointer, MuonAdamW, largest_changes

sys.path.insert(0, str(Path(__file__).parents[1] / "fake"))

from regression import Run, error, network, vector

SETTINGS = {
    "default": {},
    "bfloat16": {"outer_momentum": 0.5},
    "muon": {"density": 0.07, "values": "sign"},
    "exchange": {"exchange": largest_changes},
}


def fresh(name, seed):
    model = network(seed, width=60).to(torch.bfloat16 if name == "bfloat16" else torch.float32)
    run = Run(model, MuonAdamW(model, lr=0.01) if name == "muon" else None, **SETTINGS[name])
    return run, torch.optim.lr_scheduler.LinearLR(run.optimizers[0])


def held(model, optimizer):
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}
    return torch.utils._pytree.tree_map_only(torch.Tensor, torch.clone, state)


def outcome(run):
    """Return the state, and the result of steps without an optimizer, which any processor gets."""
    before = held(run.model, run.optimizers[0])
    for _ in range(6):
        run.sync.step()
    run.sync.synchronize()
    return before | {"later": vector(run.model)}


def replicated(folder, seed):
    model = torch.nn.parallel.DistributedDataParallel(network(seed, width=20))
    optimizer = torch.optim.AdamW(model.parameters())
    return model, optimizer, Checkpointer(folder, model=model, optimizer=optimizer)


def with_checkpointer(folder, seed):
    run = Run(network(seed, width=60))
    return run, Checkpointer(folder, run.sync)


def write(root, own):
    for name in SETTINGS:
        run, scheduler = fresh(name, 0)
        run.train(10)
        scheduler.step()
        run.sync.save(root / name, scheduler=scheduler)
        if name == "default":
            dcp.save({"sync": run.sync}, checkpoint_id=root / "dcp")
            torch.save(run.sync.state_dict(), root / f"state-{own}")
        torch.save(outcome(run), root / f"{name}-{own}")
    model, optimizer, checkpointer = replicated(root / "ddp", 0)
    error(model, dist.get_rank()).backward()
    optimizer.step()
    checkpointer.step()
    checkpointer.save()
    torch.save(held(model, optimizer), root / f"ddp-{own}")
    run, checkpointer = with_checkpointer(root / "checkpointer", 0)
    for step in range(10):
        run.train(step, step + 1)
        checkpointer.step()
    checkpointer.save()
    torch.save(outcome(run), root / f"checkpointer-{own}")


def check(root, own):
    def assert_as_then(found, name):
        torch.testing.assert_close(found, torch.load(root / f"{name}-{own}"), rtol=0, atol=0)

    for name in SETTINGS:
        run, scheduler = fresh(name, 1)
        assert run.sync.load(root / name, scheduler=scheduler) == 10
        assert scheduler.last_epoch == 1
        assert_as_then(outcome(run), name)
    for load in (
        lambda sync: dcp.load({"sync": sync}, checkpoint_id=root / "dcp"),
        lambda sync: sync.load_state_dict(torch.load(root / f"state-{own}")),
    ):
        run, _ = fresh("default", 1)
        load(run.sync)
        assert_as_then(outcome(run), "default")
    model, optimizer, checkpointer = replicated(root / "ddp", 1)
    assert checkpointer.load() == 1
    assert_as_then(held(model, optimizer), "ddp")
    if (root / "checkpointer").exists():  # from b1666b2 on
        run, checkpointer = with_checkpointer(root / "checkpointer", 1)
        assert checkpointer.load() == 10
        assert_as_then(outcome(run), "checkpointer")


if __name__ == "__main__":
    dist.init_process_group("paropt")
    for folder in sys.argv[2:] or ["."]:
        print(folder, flush=True)
        {"write": write, "check": check}[sys.argv[1]](Path(folder, "sync"), f"{dist.get_rank()}.pt")
    dist.destroy_process_group()
