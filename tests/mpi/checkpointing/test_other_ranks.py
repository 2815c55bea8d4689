"""On other ranks the user divides the state, or is told what has become of it; nothing is lost."""

import shutil
import time
from collections import OrderedDict, namedtuple
from contextlib import closing
from itertools import chain
from types import SimpleNamespace

import numpy as np
import pytest
from checkpoint_states import first_ranks, sizes
from whole_step import step_of

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing import checkpointer as module
from paropt_hpc.comm import world as all_ranks
from paropt_hpc.comm.core import startup_barrier
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import folder_lock

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

other_ranks = pytest.mark.parametrize("change", ["fewer", "more"])
Pair = namedtuple("Pair", "left right")


def job(world, size, folder, start, end=None, redistribute=None, **options):
    """Restore `start(rank)`, save `end(rank)` if given, and return what each rank has restored."""
    found = None
    with first_ranks(world, size) as comm:
        if comm:
            with closing(Checkpointer(folder, average := Averager(comm, **options))) as own:
                found = own.restore(start(comm.rank), redistribute=redistribute)
                if end:
                    step_of(average, np.ones(7))
                    own.step(end(comm.rank))
                    own.save()
    return world.allgather(found)[:size]


def kept_in(folder):
    return sorted(one.name for one in folder.glob("kept-*"))


@other_ranks
def test_the_result_of_redistribute_gets_the_given_containers(world, folder, change, caplog):
    def start(_):
        return OrderedDict(pair=Pair(np.zeros(1), 0), log=[], rng=rng, best=None)

    def end(rank):
        pair = Pair(np.full(2 + rank, rank), rank)
        return OrderedDict(pair=pair, log=[rank], rng=np.random.default_rng(rank), best=[1])

    def gathered(saved):
        assert (len(saved), saved.steps, type(saved[0]["pair"])) == (before, 1, tuple)
        cells = np.concatenate([one["pair"][0] for one in saved])
        return saved[-1] | {"pair": [cells, world.rank], "log": [one["log"] for one in saved]}

    rng = np.random.default_rng(99)
    before, after = sizes(change, world.size)
    job(world, before, folder, start, end, redistribute=pytest.fail)
    job(world, before, folder, start, redistribute=pytest.fail)
    rng = np.random.default_rng(99)
    cells = np.repeat(range(before), range(2, 2 + before))
    for rank, found in enumerate(job(world, after, folder, start, end, gathered)):
        assert found.pop("rng").random() == np.random.default_rng(before - 1).random()
        wanted = OrderedDict(pair=Pair(cells, rank), log=[[r] for r in range(before)], best=[1])
        assert repr(found) == repr(wanted)
    assert (rng.random() == np.random.default_rng(99).random()) == (world.rank >= after)
    assert not caplog.records
    assert len(Checkpointer.read_ranks(folder / "kept-step-00000001")) == before


@pytest.mark.parametrize(
    ("fault", "kind", "text"),
    [
        (lambda saved: saved[0]["missing"], KeyError, "missing"),
        (lambda _: None, ConfigError, "has returned None, but restore got dict"),
        (lambda _: {"pair": (1, 2, 3)}, ConfigError, "tuple of 3 items, but restore got Pair of 2"),
        (lambda _: {"pair": (object(), 2)}, ConfigError, "must be an array"),
    ],
)
def test_an_error_of_redistribute_on_one_rank_is_raised_on_all(world, folder, fault, kind, text):
    def faulty(saved):
        return fault(saved) if world.rank == 1 else saved[0]

    rng = np.random.default_rng(1)
    job(world, 1, folder, lambda _: None, lambda _: {"pair": Pair(np.random.default_rng(2), 0)})
    files = sorted(folder.rglob("*"))
    with closing(Checkpointer(folder)) as own:
        with pytest.raises(kind, match=text):
            own.restore({"pair": Pair(rng, 0)}, redistribute=faulty)
        assert (own.steps, own.saved_ranks) == (0, None)
        assert rng.random() == np.random.default_rng(1).random()
        assert own.restore(None, redistribute=len) == own.saved_ranks == 1
    assert sorted(folder.rglob("*")) == files


def test_redistribute_is_checked_before_it_is_needed(world, folder):
    with closing(Checkpointer(folder)) as own:
        with pytest.raises(ConfigError, match=r"must be rules by name, .* got 3"):
            own.restore(0, redistribute=3)
        with pytest.raises(ConfigError, match="all ranks must pass the same redistribute"):
            own.restore(0, redistribute=len if world.rank else None)


def test_averagers_keep_what_is_unsent_beside_redistribute(world, folder):
    gradient = np.linspace(1, 2, 5000, dtype="f4")
    with first_ranks(world, world.size) as comm:
        average = Averager(comm, density=0.25)
        with closing(Checkpointer(folder, average)) as own:
            unsent = gradient - average(gradient)
            own.save(0)
    with first_ranks(world, world.size - 1) as comm:
        if comm:
            with closing(Checkpointer(folder, average := Averager(comm, density=0.25))) as own:
                assert own.restore(0, redistribute=len) == world.size
            delivered = sum(average(0 * gradient) for _ in range(12))
            np.testing.assert_allclose(delivered, unsent, atol=1e-5)


@pytest.mark.parametrize("options", [{}, {"method": "gossip"}], ids=["dense", "gossip"])
def test_a_reader_keeps_the_generators_only_if_it_goes_on(world, folder, options, caplog, capsys):
    def state(rank):
        return np.full(7, 1.0 * rank * len(options)), np.random.default_rng(rank)

    job(world, world.size, folder, state, state, **options)
    job(world, 1, folder, lambda _: None, **options)
    assert not caplog.messages
    assert "kept-step" not in capsys.readouterr().err
    job(world, 1, folder, lambda _: None, state, **options)
    assert ("kept-step" in capsys.readouterr().err) == (world.rank == 0)
    assert len(Checkpointer.read_ranks(folder / "kept-step-00000001")) == world.size


def test_the_end_of_gossip_on_the_same_ranks_follows_the_rules(world, folder):
    def start(_):
        return np.zeros(7), 0

    job(world, world.size, folder, start, lambda r: (np.full(7, 1.0 * r), r), method="gossip")
    with closing(Checkpointer(folder, Averager(world))) as own:
        with pytest.raises(ConfigError, match=r'redistribute={1: "sum"}$'):
            own.restore(start(0))
        for state, rules in (start(0), {1: "sum"}), (None, None):
            w, hits = own.restore(state, rules)
            assert (set(w), hits) == ({(world.size - 1) / 2}, world.rank)


def test_nothing_replaces_a_kept_checkpoint(world, folder):
    def resume_and_save_again(size):
        with first_ranks(world, size) as comm:
            if comm:
                with closing(Checkpointer(folder, Averager(comm))) as own:
                    own.restore(0, first)
                    own.save(10 * size + comm.rank)

    first = {"state": "first"}
    job(world, world.size, folder, lambda _: 0, lambda rank: rank)
    job(world, 1, folder, lambda _: 0, None, first)
    assert kept_in(folder) == []
    for size in 1, world.size, 1:
        resume_and_save_again(size)
    for _ in range(3):
        job(world, 1, folder, lambda _: 0, lambda _: 0, first)
    assert kept_in(folder) == ["kept-step-00000001", *(f"kept-step-00000001-{n}" for n in (2, 3))]
    first, second, third = (
        list(Checkpointer.read_ranks(folder / name)) for name in kept_in(folder)
    )
    assert first == [*range(world.size)]
    assert second == [10]
    assert third == [10 * world.size + rank for rank in range(world.size)]


@other_ranks
def test_a_common_state_needs_no_warning_and_no_copy(world, folder, change, caplog):
    for size in sizes(change, world.size):
        job(world, size, folder, lambda _: [np.zeros(2), []], lambda _: [np.ones(2), [0.5]])
    assert (caplog.messages, kept_in(folder)) == ([], [])


BUFFERS = {
    "records": lambda rank: [(np.full(2, rank + 0.5), rank, rank / 3)] * 3,
    "without integers": lambda rank: [(np.full(2, rank + 0.5), rank / 3)] * 3,
    "only arrays": lambda rank: [np.full(2, rank + 0.5)] * 3,
    "unequal lengths": lambda rank: [{"obs": np.full(2, rank + 0.5), "act": rank}] * (3 + rank),
}


@pytest.mark.parametrize("name", BUFFERS)
@pytest.mark.parametrize("begins_with", [0, 1])
def test_a_list_that_has_grown_is_joined_by_its_items(world, folder, name, begins_with):
    def start(rank):
        return BUFFERS[name](rank + 10)[:begins_with]

    job(world, world.size, folder, start, BUFFERS[name])
    found = job(world, world.size - 1, folder, start, None, {"state": "concatenate"})
    saved = map(BUFFERS[name], range(world.size))
    assert repr([*chain(*found)]) == repr([*chain(*saved)])


def test_a_lone_reader_is_told_of_read_ranks(world, folder, monkeypatch, caplog):
    def later():
        if "read_ranks" in caplog.text and not sent:
            sent.extend(world.send(0, rank) for rank in range(1, world.size))
        return time.monotonic() + next(hours)

    sent, hours = [], iter(range(0, 10**12, 3600))
    monkeypatch.setattr(module, "_all_ranks", all_ranks)
    if world.rank:
        world.recv(source=0)
    else:
        monkeypatch.setattr(
            startup_barrier, "time", SimpleNamespace(monotonic=later, sleep=time.sleep)
        )
    (reader := Checkpointer(folder)).close()
    reader._comm.free()
    assert ("Checkpointer.read_ranks(folder)" in caplog.text) == (world.rank == 0)
    assert "comm=" not in caplog.text


def test_two_groups_of_a_job_are_not_told_to_wait_for_each_other(world, comm, folder, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    monkeypatch.setattr(folder_lock, "_SAME_JOB_S", 0.0)
    with comm.split(comm.rank) as alone:
        average = Averager(alone)
        first = Checkpointer(folder, average) if world.rank == 0 else None
        world.Barrier()
        if world.rank:
            with pytest.raises(ConfigError, match=r"other ranks of this job.*a folder each"):
                Checkpointer(folder, average)
        world.Barrier()
        if first:
            first.close()


def test_a_group_of_a_batch_job_takes_over_the_folder_of_another(world, comm, folder, monkeypatch):
    def nap(_):
        naps.append(world.sendrecv(0, 0, source=0))

    naps = []
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    monkeypatch.setattr(folder_lock, "time", SimpleNamespace(sleep=nap))
    monkeypatch.setattr(folder_lock, "_launch", lambda: "one launch")
    with comm.split(comm.rank) as alone:
        first = Checkpointer(folder, Averager(alone)) if world.rank == 0 else None
        world.Barrier()
        if first:
            world.recv(source=1)
            first.close()
            world.send(0, 1)
        elif world.rank == 1:
            Checkpointer(folder, Averager(alone)).close()
            assert len(naps) == 1


def test_ranks_may_differ_in_the_order_of_their_arrays(world, folder):
    def state(rank):
        return [np.array(values + shift, order="FC"[rank % 2]) for shift in (0, rank)]

    values = np.arange(6.0).reshape(2, 3)
    job(world, world.size, folder, lambda _: state(0), state)
    for rank, found in enumerate(job(world, world.size, folder, state)):
        assert np.array_equal(found, state(rank))
        assert [one.strides for one in found] == [one.strides for one in state(rank)]
    ((common, mean),) = job(world, 1, folder, state, None, {1: "mean"})
    assert np.array_equal([common, mean], [values, values + (world.size - 1) / 2])
    assert mean.flags.fnc


def test_the_advice_after_a_reset_leads_back_to_the_orders(world, folder, capsys):
    def start(_):
        return np.zeros(world.size, int)

    kept = folder / "kept-step-00000001"
    job(world, world.size, folder, lambda _: np.zeros(1, int), lambda rank: np.full(1, rank + 1))
    job(world, 1, folder, start, start, {"state": "reset"})
    said = capsys.readouterr().err
    job(world, 1, folder, start, redistribute=pytest.fail)
    if world.rank == 0:
        assert f"stay in {kept}\n" in said
        assert f"resume a copy of {kept}\n" in capsys.readouterr().err
        shutil.copytree(kept, folder / "copy")
    (order,) = job(world, 1, folder / "copy", start, redistribute=np.concatenate)
    assert order.tolist() == [*range(1, world.size + 1)]
