"""Programs that resume on other ranks, chain their jobs, read while they write, or copy data."""

import shutil
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
from mpi4py import MPI

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.comm import Communicator
from paropt_hpc.train import Config, train

WORLD = MPI.COMM_WORLD
N = 200


def goal(seed):
    return np.random.default_rng(seed).standard_normal(N)


@contextmanager
def arguments(*words):
    before, sys.argv[1:] = sys.argv[1:], words
    try:
        yield
    finally:
        sys.argv[1:] = before


def job(seed, ranks, steps, period=1, after_step=lambda _: None, **options):
    """Resume SGD on the first ranks, with the weights averaged every `period` steps."""
    part, error = WORLD.Split(WORLD.rank < ranks), 0.0
    if WORLD.rank < ranks:
        average, rng = Averager(part, **options), np.random.default_rng([seed, part.rank])
        start = rng.standard_normal(N), np.zeros(N), rng.permutation(60 // ranks), rng, []
        with closing(Checkpointer("saved", average)) as checkpointer:
            w, velocity, order, rng, losses = checkpointer.restore(start)
            for step in range(checkpointer.steps, steps):
                velocity = 0.5 * velocity + w - goal(seed) + 0.001 * rng.standard_normal(N)
                w = w - 0.1 * velocity
                w = w if step % period else average(w)
                losses.append(float(np.abs(w - goal(seed)).mean()))
                checkpointer.step((w, velocity, order := rng.permutation(order), rng, losses))
                after_step(checkpointer)
            checkpointer.save()
            checkpointer.save()
        assert len(losses) == steps
        error = losses[-1]
    WORLD.barrier()
    return error


def error_of_local_sgd_on_fewer_and_more_ranks(seed):
    return [job(seed, ranks, steps, period=4) for ranks, steps in ((3, 7), (1, 14), (2, 40))][-1]


def error_of_gossip_on_fewer_and_more_ranks(seed):
    return [job(seed, *one, topology="ring") for one in ((3, 7), (2, 14), (3, 40))][-1]


def error_of_chained_jobs_whose_last_one_is_repeated(seed):
    for steps in 10, 40, 40:
        with arguments(f"--steps={steps}"):
            error = job(seed, 3, steps)
    return error


def error_of_a_job_that_reads_its_own_folder(seed):
    def read(checkpointer):
        if checkpointer.steps % 20 == 0:
            checkpointer.save()
            with closing(Checkpointer("saved")) as reader:
                assert len(reader.restore(None)[-1]) == checkpointer.steps

    return job(seed, 3, 40, after_step=read)


def error_of_a_training_whose_data_and_folder_were_copied(seed):
    def loss(folder, epochs):
        WORLD.barrier()
        run = {"seed": seed, "dir": folder, "resume": True}
        given = {"data": {"train": "a.npz"}, "run": run, "train": {"epochs": epochs}}
        config = Config.model_validate(given | {"checkpoint": {"every_epochs": 1}})
        return train(config, Communicator(WORLD)).final_loss

    if WORLD.rank == 0:
        x = np.random.default_rng(seed).standard_normal((300, 4))
        np.savez("a.npz", x=x, y=(x[:, 0] > 0).astype(int))
    loss("first", 1)
    if WORLD.rank == 0:
        shutil.copyfile(Path("a.npz").rename("b.npz"), "a.npz")
        shutil.copytree("first", "second", copy_function=shutil.copyfile)
    return loss("second", 3)
