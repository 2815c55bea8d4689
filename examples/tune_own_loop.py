"""Tune the rate and the momentum of your own loop, and stop the poor trials early."""

import numpy as np

from paropt_hpc.comm import world
from paropt_hpc.metaheuristics import Budget, Pruner, Real, Space, Trial, make_sampler, run_trials

CURVATURES = np.linspace(0.05, 1, 20)


def train(trial: Trial) -> float:
    """Descend a quadratic bowl. With `ranks_per_trial`, the ranks of `trial.comm` share a trial."""
    weights, velocity = np.ones(20), np.zeros(20)
    for epoch in range(1, 28):
        velocity = trial.params["momentum"] * velocity + CURVATURES * weights
        weights -= trial.params["rate"] * velocity
        loss = float(CURVATURES @ weights**2)
        trial.report(epoch, loss)  # may end the trial here
    return loss


space = Space({"rate": Real(0.01, 2, log=True), "momentum": Real(0, 0.9)})
with world() as comm:
    sampler = make_sampler("tpe", space, seed=0)
    pruner = Pruner("asha") if comm.rank == 0 else None
    records = run_trials(comm, train, sampler, Budget(evaluations=60), pruner=pruner)
    if comm.rank == 0:
        best = min(record.values[0] for record in records if record.values)  # not if pruned
        print(f"best value {best:.1e}")
