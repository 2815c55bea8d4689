"""With gossip, the engine exchanges losses and signals in the background."""

import signal

import numpy as np
import pytest

from paropt_hpc.comm import Request
from paropt_hpc.errors import DivergenceError, StoppedError
from paropt_hpc.train import Config
from paropt_hpc.train.loop import Trainer

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.medium]


def trainer_of(comm, *, overlap=True, plain=False, run=None, **hooks):
    """One epoch of 30 steps."""
    sections = {
        "train": {"epochs": 1, "batch": 48, "lr": 0.05},
        "model": {"hidden": [64]},
        "strategy": {"name": "gossip", "bits": 4, "overlap": overlap, "plain": plain},
        "run": run or {},
    }
    return Trainer(Config.model_validate(sections), comm, **hooks)


def test_an_exchange_has_time_until_the_next_one(comm, monkeypatch):
    trainer, real, spans = trainer_of(comm), comm.iallreduce, []

    def watched(sums):
        request, begun = real(sums), trainer.meter.steps + 1
        return Request(
            wait=lambda: (spans.append((begun, trainer.meter.steps + 1)), request.wait())
        )

    monkeypatch.setattr(comm, "iallreduce", watched)
    trainer.run()
    # The first exchange tells the ranks that their steps are short.
    assert spans == [(8, 8), (16, 24), (24, 30), (30, 30)]


@pytest.mark.parametrize(("seen", "stop"), [(8, 8), (9, 24), (16, 24), (17, 30)])
def test_a_signal_stops_all_ranks_in_one_step_and_loses_nothing(comm, folder, seen, stop):
    def on_last_rank():
        return signal.SIGTERM * (comm.rank == comm.size - 1 and first.meter.steps + 1 >= seen)

    def record(trainer, figures):
        records.append((list(trainer.meter.losses), figures["bytes_sent"]))

    records, run = [], {"dir": str(folder / "run")}
    first = trainer_of(comm, run=run, signal=on_last_rank, on_epoch=record)
    with pytest.raises(StoppedError, match=f"at step {stop}"):
        first.run()
    (resumed := trainer_of(comm, run=run | {"resume": True}, on_epoch=record)).run()
    (whole := trainer_of(comm, on_epoch=record)).run()
    assert records[0][0] == records[1][0]
    assert comm.rank > 0 or records[0] == records[1]
    np.testing.assert_array_equal(resumed.params, whole.params)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("plain", [False, True])
def test_all_ranks_report_a_nan_before_its_neighbors_give_up(comm, overlap, plain):
    trainer = trainer_of(comm, overlap=overlap, plain=plain)
    real = trainer.strategy.step

    def step(params, gradient, samples):
        if comm.rank == 1 and trainer.meter.steps + 1 == 8:  # just too late for an exchange
            gradient[:] = np.nan
        real(params, gradient, samples)

    trainer.strategy.step = step
    where = "rank 1 at step 9 " if plain else ""  # tracking passes it on to all ranks
    with pytest.raises(DivergenceError, match=f"the loss is nan on {where}"):
        trainer.run()
    assert trainer.meter.steps + 1 == 24
