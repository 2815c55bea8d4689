"""Tests that all ranks run together: `mpiexec -n 2 pytest tests/torch/ranks`."""

import logging
import tempfile
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from paropt_hpc.torch.compression import ddp, streams
from paropt_hpc.torch.periodic_sync.checks import watchdog


@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    # Torch's own code causes warnings.
    for kind in ("DeprecationWarning", "FutureWarning", "UserWarning"):
        config.addinivalue_line("filterwarnings", f"ignore::{kind}")


@pytest.fixture(autouse=True, scope="session")
def process_group():
    torch.set_num_threads(1)
    dist.init_process_group("paropt", timeout=timedelta(seconds=60))
    yield
    dist.destroy_process_group()
    # Many tests stop between two synchronizations on purpose. That needs no warning at exit.
    watchdog._unequal.clear()


@pytest.fixture
def rank():
    return dist.get_rank()


@pytest.fixture
def size():
    return dist.get_world_size()


@pytest.fixture
def folder():
    """One folder for all ranks."""
    made = tempfile.TemporaryDirectory() if dist.get_rank() == 0 else None
    names = [made.name if made else None]
    dist.broadcast_object_list(names)
    yield names[0]
    dist.barrier()
    if made:
        made.cleanup()


@pytest.fixture
def nodes(monkeypatch):
    """For compress_gradients, make each rank a node and parts small.

    Returns a function that makes other nodes.
    """
    monkeypatch.setattr(ddp, "_MIN_ENTRIES", 4000)
    monkeypatch.setattr(ddp, "_MIN_RANGE", 256)
    real = streams.Nodes.__init__

    def place(node_of):
        def pretend(self, comm):
            ranks = [r for r in range(comm.size) if node_of(r) == node_of(comm.rank)]
            with monkeypatch.context() as patch:
                patch.setattr(comm, "node_ranks", tuple(ranks))
                real(self, comm)

        monkeypatch.setattr(streams.Nodes, "__init__", pretend)

    place(lambda rank: rank)
    return place


@pytest.fixture(params=["fused", "plain"])
def passes(request, monkeypatch):
    """Also take the way of a GPU, with tensors of the host."""
    if request.param == "plain":
        monkeypatch.setattr(streams, "is_host", lambda device: False)


@pytest.fixture
def said(caplog):
    """Return a function that gives the lines of rank 0 with some words, on all ranks."""

    def lines(words=""):
        found = [[line for line in caplog.messages if "compress_grad" in line and words in line]]
        assert dist.get_rank() == 0 or not found[0]
        dist.broadcast_object_list(found)
        return found[0]

    with caplog.at_level(logging.WARNING):
        yield lines
