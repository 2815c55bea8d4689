"""Trials on groups of ranks: the same trials for any number of ranks, also if some fail."""

import math
import os
import signal
import sys
import time
from types import SimpleNamespace

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError, EvaluationError, StoppedError, is_on_every_rank
from paropt_hpc.metaheuristics import (
    Budget,
    Columns,
    Integer,
    Pruner,
    Random,
    Real,
    Sobol,
    Space,
    Status,
    TrialPruned,
    TrialTable,
    make_sampler,
    run_trials,
)
from paropt_hpc.metaheuristics.history.record import best_of

SPACE = Space({"x": Real(-1, 1), "n": Integer(1, 4)})
COLUMNS = Columns(SPACE, reports=True)


def bowl(trial):
    if trial.number % 5 == 3:
        raise ValueError("no luck")
    if trial.number % 5 == 4:
        return math.nan
    return trial.params["x"] ** 2 + 0.1 * trial.params["n"]


def tune(comm, objective, sampler, trials, **options):
    return run_trials(comm, objective, sampler, Budget(evaluations=trials), **options)


def plain(records):
    kept = [(r.number, r.row.tolist(), r.status, [*r.values], [*r.reports]) for r in records]
    return sorted(kept, key=lambda record: record[0])


@pytest.mark.parametrize("kind", ["random", "sobol", "grid"])
def test_the_ranks_do_not_change_the_trials(comm, world, report_faults, kind):
    ours = plain(tune(comm, bowl, make_sampler(kind, SPACE, seed=1), trials=13))
    with Communicator(world.Split(comm.rank)) as alone:
        expected = plain(tune(alone, bowl, make_sampler(kind, SPACE, seed=1), trials=13))
    report_faults([] if ours == expected else [f"{ours} is not {expected}"])
    statuses = [Status.OK] * 3 + [Status.RAISED, Status.NAN]
    assert [record[2] for record in ours[:5]] == statuses


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_a_trial_has_its_own_communicator(comm, report_faults, ranks):
    def objective(trial):
        ids = trial.comm.gather_scalars(comm.rank)
        trial.report(1, ids.sum())
        return len(ids) + (0.5 if comm.size > 1 and 0 in ids else 0.0)

    if comm.size > 1 and ranks >= comm.size:
        with pytest.raises(ConfigError, match="rank 0 only manages"):
            tune(comm, objective, Random(SPACE), trials=4, ranks_per_trial=ranks)
        return
    records = tune(comm, objective, Random(SPACE), trials=6, ranks_per_trial=ranks)
    workers = comm.size - 1
    sizes = {1.0} if comm.size == 1 else {float(ranks), float(ranks + workers % ranks)}
    faults = [] if {record.values[0] for record in records} <= sizes else [f"{records}"]
    report_faults(faults)
    assert len(records) == 6


@pytest.mark.parametrize("end", ["raise", "prune", "free"])
def test_a_group_keeps_its_communicator_until_an_evaluation_fails(comm, end):
    def objective(trial):
        is_fresh = trial.comm.traffic.calls == 0 and trial.comm.timeout == comm.timeout
        seen.append((trial.comm, is_fresh))
        trial.comm.barrier()
        trial.comm.timeout = 77
        if trial.number == 2 and end == "free":
            trial.comm.free()
        elif trial.number == 2 and end == "prune":
            raise TrialPruned
        elif trial.number == 2 and trial.comm.rank == trial.comm.size - 1:
            raise OSError("no licence")
        return 1.0

    seen = []
    records = tune(comm, objective, Random(SPACE), 5, ranks_per_trial=max(1, comm.size - 1))
    assert [one.number for one in records if not one.values] == [2] * (end != "free")
    if comm.rank or comm.size == 1:
        comms, are_fresh = zip(*seen, strict=True)
        assert [*map(comms.index, comms)] == [0, 0, 0, 3, 3]
        assert all(are_fresh)


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("size", [2, 3000])
def test_rows_and_extras_of_any_length_arrive(comm, together, size):
    def objective(trial):
        value = math.nan if trial.number == 1 else trial.params.sum()
        return {"value": value, "last": trial.params[-1], "text": "é" * size * trial.number}

    ranks = max(1, comm.size - 1) if together else 1
    sampler = Random(Space.box([0] * size, 1))
    records = tune(comm, objective, sampler, 4, ranks_per_trial=ranks, threads=1 + together)
    assert len(records) == 4
    for one in records:
        assert one.values == ([] if one.number == 1 else [one.row.sum()])
        assert one.extras == {"last": one.row[-1], "text": "é" * size * one.number}


@pytest.mark.medium
def test_asha_ends_bad_trials_early(comm, report_faults):
    def objective(trial):
        for step in range(1, 10):
            time.sleep(1e-3)
            trial.report(step, trial.params["x"] ** 2 + 1 / step)
        return trial.params["x"] ** 2

    pytest.importorskip("optuna")
    records = tune(comm, objective, Sobol(SPACE), trials=24, pruner=Pruner("asha", 1, 3))
    pruned = [record for record in records if record.status == Status.PRUNED]
    faults = []
    if not len(pruned) >= 8 or any(record.reports[-1][0] not in (1, 3, 9) for record in pruned):
        faults.append(f"{records}")
    if abs(best_of(records).row[0]) > 0.3:
        faults.append(f"the best is {best_of(records)}")
    report_faults(faults)


def test_a_table_is_resumed(comm, tmp_path, report_faults):
    path = tmp_path / "evaluations.csv"
    expected = plain(tune(comm, bowl, Random(SPACE, seed=2), trials=10))

    def table():
        return TrialTable(COLUMNS, path, resume=True) if comm.rank == 0 else None

    tune(comm, bowl, Random(SPACE, seed=2), trials=4, table=table())
    if comm.rank == 0:
        lines = path.read_text().splitlines(keepends=True)
        lines[1:] = sorted(lines[1:])  # trials end in any order, and the failed one must not stay
        path.write_text("".join([*lines[:3], lines[4][:9]]))  # one lost, one cut short
    tried = []
    ours = plain(tune(comm, lambda t: tried.append(t.number) or bowl(t), Random(SPACE, seed=2),
                      trials=10, table=table()))  # fmt: skip
    report_faults([] if ours == expected else [f"{ours} is not {expected}"])
    assert sum(map(int, comm.gather_scalars(len(tried)))) == 8


def test_parts_share_the_trials_of_one_search(comm, tmp_path, report_faults):
    expected = plain(tune(comm, bowl, Random(SPACE, seed=2), trials=10))
    for part in (0, 1):
        path = tmp_path / f"evaluations-{part}.csv"
        table = TrialTable(COLUMNS, path, resume=True) if comm.rank == 0 else None
        sampler = Random(SPACE, seed=2)
        ours = plain(tune(comm, bowl, sampler, trials=10, table=table, part=(part, 2)))
    report_faults([] if ours == expected else [f"{ours} is not {expected}"])
    if comm.rank == 0:
        assert len(path.read_text().splitlines()) == 1 + 5


def test_tpe_on_all_ranks(comm, report_faults):
    pytest.importorskip("optuna")
    records = tune(comm, lambda t: (t.params["x"] - 0.5) ** 2, make_sampler("tpe", SPACE),
                   trials=40)  # fmt: skip
    good = len(records) == 40 and abs(best_of(records).row[0] - 0.5) < 0.1
    report_faults([] if good else [f"{records}"])


def test_too_many_failures_end_the_search_on_all_ranks(comm):
    def hopeless(trial):
        trial.report(1, 0.0)
        raise OSError("the disk is full")

    said = r"\d evaluations in a row .*disk is full; none has"
    with pytest.raises(EvaluationError, match=said) as caught:
        tune(comm, hopeless, Random(SPACE), trials=1000, max_failures=5)
    assert is_on_every_rank(caught.value)


@pytest.mark.parametrize("status", [0, "the licence has expired"])
def test_a_trial_that_exits_fails_alone(comm, report_faults, status):
    def objective(trial):
        return sys.exit(status) if trial.number % 3 == 1 else bowl(trial)

    records = tune(comm, objective, Random(SPACE), trials=6)
    causes = [record.cause for record in records if record.number in (1, 4)]
    report_faults([] if causes == [f"SystemExit: {status}"] * 2 else [f"{records}"])
    assert sum(record.status == Status.OK for record in records) == 3


@pytest.mark.mpi(min_size=3)
def test_an_error_on_one_rank_ends_the_whole_trial(comm, report_faults):
    def objective(trial):
        if trial.number % 2 and trial.comm.rank == 1:
            raise OSError("no licence")
        trial.comm.barrier()
        return 1.0

    records = tune(comm, objective, Random(SPACE), trials=4, ranks_per_trial=2)
    states = [(record.status, record.cause) for record in records]
    failed = (Status.RAISED, "rank 1 of the evaluation: OSError: no licence")
    report_faults([] if states == [(Status.OK, ""), failed] * 2 else [f"{states}"])


@pytest.mark.parametrize("reports", [True, False])
def test_a_signal_to_any_rank_ends_the_search_which_can_be_resumed(
    comm, folder, report_faults, reports
):
    expected = plain(tune(comm, bowl, Random(SPACE, seed=2), trials=10))
    path = folder / "evaluations.csv"

    def objective(trial):
        if trial.number == 5 and len(signalled) == 0:
            signalled.append(5)
            os.kill(os.getpid(), signal.SIGTERM)
            if reports:
                trial.report(np.int64(1), 0.0)
                raise AssertionError("the trial continues")
        while trial.number > 5 and not (signalled or reports or "\n5,0,0," in path.read_text()):
            time.sleep(1e-3)  # else the others end the search before the signal arrives
        return bowl(trial)

    def search():
        table = TrialTable(COLUMNS, path, resume=True) if comm.rank == 0 else None
        return tune(comm, objective, Random(SPACE, seed=2), trials=10, table=table)

    signalled = []
    with pytest.raises(StoppedError, match=r"SIGTERM after \d evaluations, the best value"):
        search()
    signalled = [5]
    ours = plain(search())
    report_faults([] if ours == expected else [f"{ours} is not {expected}"])


def test_a_manager_that_fails_ends_the_trials_that_are_running(comm):
    def objective(trial):
        for step in range(1, 200 if trial.number else 2):
            time.sleep(1e-3)
            trial.report(step, 0.0)
        return 0.0

    def full(records, running):
        raise OSError("the disk is full")

    with pytest.raises(OSError, match="the disk is full"):
        tune(comm, objective, Random(SPACE), trials=50, observer=full)


@pytest.mark.mpi(min_size=3)
def test_a_pruner_that_fails_leaves_no_report_without_an_answer(comm):
    def prunes(number, step, value):
        time.sleep(0.05)  # so that the next reports arrive together
        if step == 3:
            raise OSError("the study is gone")

    def objective(trial):
        for step in range(1, 9):
            trial.report(step, 0.0)

    pruner = SimpleNamespace(prunes=prunes, tell=id)
    with pytest.raises(OSError, match="the study is gone"):
        tune(comm, objective, Random(SPACE), trials=50, pruner=pruner)


def test_pruning_by_hand_and_bad_settings(comm):
    def objective(trial):
        trial.report(1, 7.0)
        raise TrialPruned

    records = tune(comm, objective, Random(SPACE), trials=3)
    assert {(r.status, *map(tuple, r.reports)) for r in records} == {(Status.PRUNED, (1, 7.0))}
    with pytest.raises(ConfigError, match="at least 1"):
        tune(comm, objective, Random(SPACE), trials=2, max_failures=0)
    with pytest.raises(ConfigError, match="0 <= k < n"):
        tune(comm, objective, Random(SPACE), trials=2, part=(2, 2))
