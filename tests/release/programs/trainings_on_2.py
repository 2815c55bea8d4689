"""Trainings that leave most settings to the defaults, on a small table of unequal columns."""

import numpy as np
from mpi4py import MPI

from paropt_hpc.comm import Communicator
from paropt_hpc.train import Config, train

WORLD = MPI.COMM_WORLD


def loss(seed, **tables):
    if WORLD.rank == 0:
        x = np.random.default_rng(seed).standard_normal((301, 40))
        x = x[x[:, 0].argsort()]
        np.savez("a.npz", x=x * np.logspace(-1, 3, 40), y=np.arange(301) // 101)
    WORLD.barrier()
    given = {"data": {"train": "a.npz"}, "run": {"seed": seed}, "train": {"epochs": 5}}
    return train(Config.model_validate(given | tables), Communicator(WORLD)).final_loss


def error_of_top_k(seed):
    return loss(seed, compress={"method": "topk"})


def error_of_gossip_with_overlap_at_a_high_rate(seed):
    return loss(seed, strategy={"name": "gossip", "overlap": True}, train={"lr": 0.3, "epochs": 5})


def error_of_the_server(seed):
    return loss(seed, strategy={"name": "parameter-server"})


def error_of_local_sgd(seed):
    return loss(seed, strategy={"name": "localsgd"})
