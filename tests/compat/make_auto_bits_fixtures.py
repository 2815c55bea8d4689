"""Let a release write states of `compress_gradients` in which zeros have decided ``bits="auto"``.

    mpiexec -n 2 python tests/compat/make_auto_bits_fixtures.py tests/fixture/releases/COMMIT

The link is slow, but an embedding's gradients stay uncompressed, since an exact sum skips their
zeros. ``auto_bits.tar.xz`` has that state as ``RANK.pt``, and in a `Checkpointer`'s folder. With
``check``, the script continues both in the working folder.
"""

import os
import runpy
import sys
import tarfile
import tempfile
from contextlib import chdir, closing
from pathlib import Path

import torch
import torch.distributed as dist
from mpi4py import MPI
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import Checkpointer, compress_gradients

HERE = Path(__file__).resolve()
ROWS, WIDTH = 2000, 32
SAVED, STEPS = 10, 14
UNCOMPRESSED = 32


def new_training():
    table = torch.nn.Embedding.from_pretrained(torch.zeros(ROWS, WIDTH), freeze=False)
    model = DistributedDataParallel(table)
    return model, compress_gradients(model)


def rows_of(step, rank):
    return (torch.arange(16) * 97 + 31 * step + rank) % ROWS


def backward(model, step):
    """Return the mean gradient, and the exact one."""
    model.zero_grad()
    model(rows_of(step, dist.get_rank())).sum().backward()
    rows = torch.cat([rows_of(step, rank) for rank in range(dist.get_world_size())])
    exact = rows.bincount(minlength=ROWS) / dist.get_world_size()
    return model.module.weight.grad, exact[:, None].expand(ROWS, WIDTH)


def write(path):
    anonymous = runpy.run_path(str(HERE.with_name("make_fixtures.py")))["anonymous"]
    model, state = new_training()
    with tempfile.TemporaryDirectory() as own, chdir(MPI.COMM_WORLD.bcast(own)):
        with closing(Checkpointer("checkpointer", state, model=model)) as checkpointer:
            for step in range(SAVED):
                backward(model, step)
                checkpointer.step()
            checkpointer.save()
        assert state.bits == UNCOMPRESSED
        torch.save((state.state_dict(), state.bytes_sent), f"{dist.get_rank()}.pt")
        dist.barrier()
        if dist.get_rank() == 0:
            with tarfile.open(path, "w:xz") as archive:
                archive.add(".", filter=anonymous)
        dist.barrier()


def check(*, by_checkpointer):
    model, state = new_training()
    saved, bytes_sent = torch.load(f"{dist.get_rank()}.pt")
    if by_checkpointer:
        with closing(Checkpointer("checkpointer", state, model=model)) as checkpointer:
            assert checkpointer.load() == SAVED
    else:
        state.load_state_dict(saved)
    assert state.bytes_sent == bytes_sent
    for step in range(SAVED, STEPS):  # a new trial would send 4 bits
        assert torch.equal(*backward(model, step))
        assert state.bits == UNCOMPRESSED


if __name__ == "__main__":
    # A checkpoint records its script and the arguments, and another command gets a warning.
    action, sys.argv, __file__ = sys.argv[1], ["loop.py"], "/loop.py"
    os.environ["PAROPT_LINK"] = "5Mbit"
    dist.init_process_group("paropt")
    if action == "check":
        check(by_checkpointer=False)
        check(by_checkpointer=True)
    else:
        write(Path(action, "auto_bits.tar.xz").resolve())
    dist.destroy_process_group()
