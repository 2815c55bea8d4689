"""Checkpoints of any number of ranks, without MPI."""

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing.pytree import tree_of
from paropt_hpc.checkpointing.rank_files import RunInfo, part_of
from paropt_hpc.checkpointing.serialize import described
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.runs import Checkpoints, rank_part


def alone(folder):
    """Return a context with the Checkpointer of a single process."""
    return closing(Checkpointer(folder, Averager(SerialCommunicator())))


def save_as_ranks(folder, states):
    """Write the checkpoint of as many ranks as there are states, from a single process."""
    comm = SerialCommunicator()
    run = {"run": described(list(RunInfo(1, len(states), 0, False)), "run")}
    parts = {}
    for rank, state in enumerate(states):
        own = SimpleNamespace(rank=rank, node_ranks=[0], gather_texts=lambda _: [""])
        parts[rank_part(rank)] = part_of(own, tree_of(state).described() | run)
    Checkpoints(folder, comm).save(1, {}, parts)


def restored(folder, state, redistribute=None):
    with alone(folder) as own:
        return own.restore(state, redistribute)


def mappings_of(folder):
    """Return how many mappings this process has of the files below a folder."""
    with Path("/proc/self/maps").open() as lines:
        return sum(str(folder) in line for line in lines)
