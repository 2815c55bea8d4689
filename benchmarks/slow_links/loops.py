"""The seconds of a step whose gradient is a sleep: in ``paropt train``, and in a user's loop."""

import time
from typing import Any

import numpy as np
from harness.launching import slowest

from paropt_hpc import Averager
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.emulated_link import sleep_until
from paropt_hpc.train import SGD, Config
from paropt_hpc.train.loop import Trainer
from paropt_hpc.train.step import LOSS_SYNC_INTERVAL

GRADIENT_S, RATE = 0.06, 1e-3
HIDDEN, PARAMETERS = 3368, 252_610  # of a perceptron for the digits, as large as the small GPT
BATCH, STEPS = 32, 45  # of an epoch
SETTLING = 48  # further steps of an `Averager`, after which no method changes its form
TIMED = 4 * LOSS_SYNC_INTERVAL  # the steps before them fill the link


class SleepingGradient:
    """Takes the place of a model's ``loss_and_grad``, and notes when each step begins."""

    def __init__(self, rank: int) -> None:
        self._noise = np.random.default_rng(rank).standard_normal(2 * PARAMETERS, np.float32)
        self._begun: list[float] = []

    def __call__(self, *_: Any, out: np.ndarray, **__: Any) -> tuple[float, np.ndarray]:
        """Return a loss, and noise as the gradient."""
        self._begun.append(time.perf_counter())
        out[:] = self._noise[37 * len(self._begun) :][:PARAMETERS]  # unrelated to the last one
        sleep_until(self._begun[-1] + GRADIENT_S)
        return 1.0, out

    def step_seconds(self) -> float:
        """Return the mean of the last steps on the slowest rank; collective."""
        return slowest(self._begun[-1] - self._begun[-1 - TIMED]) / TIMED


def in_engine(comm: Communicator, **sections: dict[str, Any]) -> float:
    """Time an epoch of `Trainer` with these tables of settings."""
    sections["model"] = {"hidden": [HIDDEN], "dtype": "float32"}
    sections["train"] = {"epochs": 1, "batch": BATCH, "lr": RATE, "momentum": 0.0}
    trainer = Trainer(Config.model_validate(sections), comm)
    trainer.model.loss_and_grad = compute = SleepingGradient(comm.rank)
    trainer.run()
    return compute.step_seconds()


def in_own_loop(comm: Communicator, **options: Any) -> float:
    """Time as many steps of an `Averager` that gossips, or is "quantized"."""
    average, optimizer, compute = Averager(comm, **options), SGD(RATE), SleepingGradient(comm.rank)
    params, gradient = np.ones((2, PARAMETERS), np.float32)
    gossips = options.get("method") != "quantized"
    for _ in range(SETTLING + STEPS):
        compute(out=gradient)
        if options.get("method") == "gossip":
            average.gradients(gradient, at=params, out=gradient)
        elif not gossips:
            average(gradient, out=gradient)
        optimizer.update(params, gradient)
        if gossips:
            average(params, out=params)
    average.finish(params, out=params)
    return compute.step_seconds()
