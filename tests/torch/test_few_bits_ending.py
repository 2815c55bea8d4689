"""A script may free its model and its group right after a backward pass."""

import sys

import pytest
from suite_grids import mostly_slow

# gloo's threads run only while the main thread waits, so they are the last to leave a step.
SCRIPT = """
import itertools
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients

dist.init_process_group("gloo")
cores = sorted(os.sched_getaffinity(0))
for bits, model_first, _ in itertools.product((32, 4), (True, False), range(5)):
    group = dist.new_group()
    model = DistributedDataParallel(torch.nn.Linear(256, 256), process_group=group)
    compress_gradients(model, bits)
    for thread in Path("/proc/self/task").iterdir():
        try:
            os.sched_setaffinity(int(thread.name), {cores[dist.get_rank() % len(cores)]})
            if "runloop" in (thread / "comm").read_text():
                os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))
        except (FileNotFoundError, ProcessLookupError):
            pass  # a thread of the last group has just ended
    model(torch.ones(1, 256)).sum().backward()
    if model_first:
        model = None
    dist.destroy_process_group(group)
    del group, model
dist.destroy_process_group()
"""


@pytest.mark.medium
def test_no_thread_of_gloo_is_left_to_free_its_own_group(start):
    options = "--standalone --local-addr 127.0.0.1 --nproc-per-node 2 --no-python"
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options.split()]
    done = start(SCRIPT, launcher=torchrun, environment={"PAROPT_LINK": "10Gbit"}, timeout=240)
    assert done.returncode == 0, done.stderr


IN_FLIGHT = """
import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from paropt_hpc.torch import compress_gradients

backend, ending = sys.argv[1:]
dist.init_process_group(backend)
model = DistributedDataParallel(torch.nn.Linear(256, 256), init_sync=False)
state = compress_gradients(model, 1, start_steps=0)
model(torch.randn(8, 256)).square().sum().backward()
rank = dist.get_rank()
if "destroys" in ending:
    dist.destroy_process_group()
if "first saves" in ending and rank == 0:
    assert all("late" in one for one in state.state_dict()["rank0"][0]["top_k"]["parts"].values())
if ending == "finalizes":
    from mpi4py import MPI

    MPI.Finalize()
"""


@pytest.mark.medium
@pytest.mark.parametrize(
    ("backend", "ending"),
    mostly_slow(
        [
            *(("paropt", one) for one in ("first saves", "destroys", "finalizes")),
            *(("gloo", one) for one in ("first saves", "destroys")),
            *((one, "destroys, first saves") for one in ("paropt", "gloo")),
        ],
        but=[0, 6],
    ),
)
def test_a_script_may_end_while_late_entries_travel(start, backend, ending):
    done = start(IN_FLIGHT, 2, environment={"PAROPT_LINK": "100kbit"}, arguments=[backend, ending])
    assert done.returncode == 0, done.stderr
    assert "Error" not in done.stderr
