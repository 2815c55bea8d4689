"""What returns of a user's state on the same, fewer and more ranks."""

import os
from contextlib import closing
from pathlib import Path

import checkpoint_states as table
import numpy as np
import pytest
from checkpoint_states import RULES, STEPS, TABLE, expected, first_ranks, sizes
from whole_step import step_of

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.errors import ConfigError

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, gate=(4,))]

any_ranks = pytest.mark.parametrize("change", ["same", "fewer", "more"])


def save(world, size, folder, state_of, **options):
    with first_ranks(world, size) as comm:
        if comm:
            with closing(
                Checkpointer(folder, average := Averager(comm, **options))
            ) as checkpointer:
                checkpointer.restore(state_of(comm.rank, size, 0))
                step_of(average, np.ones(3))
                checkpointer.save(state_of(comm.rank, size, STEPS))


def restore(world, size, folder, state_of, rules=None, **options):
    """Return the state or the error of each rank."""
    found = None
    with first_ranks(world, size) as comm:
        if comm:
            with closing(Checkpointer(folder, Averager(comm, **options))) as checkpointer:
                try:
                    found = checkpointer.restore(state_of(comm.rank, size, 0), rules)
                except ConfigError as error:
                    found = error
    return world.allgather(found)[:size]


@any_ranks
@pytest.mark.parametrize("options", [{}, {"method": "gossip"}], ids=["dense", "gossip"])
def test_the_table(world, folder, change, options, caplog):
    before, after = sizes(change, world.size)
    save(world, before, folder, table.state_of, **options)
    for rank, found in enumerate(restore(world, after, folder, table.state_of, RULES, **options)):
        wanted = {name: expected(name, rank, before, after) for name in TABLE}
        assert table.differences(found, wanted) == []
    assert not caplog.messages


@pytest.mark.parametrize("options", [{}, {"method": "gossip"}], ids=["dense", "gossip"])
def test_one_rank_reads_the_whole_state(world, folder, options):
    save(world, world.size, folder, table.state_of, **options)
    (error,) = restore(world, 1, folder, lambda *_: None)
    assert "Checkpointer.read_ranks(folder)" in str(error)
    assert {name for name in TABLE if repr(name) in str(error).replace('"', "'")} == RULES.keys()
    rules = RULES | {name: "first" for name, rule in RULES.items() if rule == "reset"}
    (found,) = restore(world, 1, folder, lambda *_: None, rules)
    wanted = table.state_of(0, world.size, STEPS)
    wanted |= {name: table.mean_of(name, world.size) for name in ("statistics", "walkers")}
    assert table.differences(found, wanted) == []


def test_without_an_averager_all_ranks_of_the_job_take_part(world, folder):
    with closing(Checkpointer(folder)) as checkpointer:
        checkpointer.save({"rank": world.rank})
    assert Checkpointer(folder).restore(None) == {"rank": world.rank}


SHARDS = {
    "cells with a halo": lambda rank, size, _: np.full(60 // size + 2, 1.0 * rank),
    "files": lambda rank, size, _: [f"part-{number}" for number in range(rank, 7, size)],
    "batches": lambda rank, size, _: [np.ones(2) * number for number in range(rank, 12, size)],
    "too few files": lambda rank, size, _: ["a", "b"][rank::size],
    "equal lists": lambda _, size, steps: list(range(60 // size)),
    "equal orders": lambda _, size, steps: table.order(0, 1001 // size, steps),
}


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("change", ["fewer", "more"])
@pytest.mark.parametrize("name", SHARDS)
def test_a_shard_of_another_size_stays_as_given_only_by_a_rule(world, folder, name, change):
    before, after = sizes(change, world.size)
    save(world, before, folder, SHARDS[name])
    assert all("redistribute" in str(one) for one in restore(world, after, folder, SHARDS[name]))
    found = restore(world, after, folder, SHARDS[name], {"state": "reset"})
    assert repr(found) == repr([SHARDS[name](rank, after, 0) for rank in range(after)])


@any_ranks
@pytest.mark.parametrize("shapes", [[3, 4], [3], [3, 3, 3]], ids=str)
def test_a_model_of_other_shapes_is_refused(world, folder, change, shapes):
    before, after = sizes(change, world.size)
    for name, options in ("dense", {}), ("gossip", {"method": "gossip"}):
        own = float(world.rank) if options else 0
        old, new = ([np.full(n, own) for n in lengths] for lengths in ([3, 3], shapes))
        save(world, before, folder / name, lambda *_, old=old: old, **options)
        rules = {"state": "mean"}
        for error in restore(
            world, after, folder / name, lambda *_, new=new: new, rules, **options
        ):
            assert "but restore got" in str(error)


@pytest.mark.parametrize("change", ["fewer", "more"])
def test_what_the_loop_has_made_for_each_rank_is_not_copied(world, folder, change):
    def state_of(rank, size, steps):
        start = {"order": np.empty(0, int), "order in a list": [], "python": None, "offset": None}
        return {name: TABLE[name].value(rank, size, steps) for name in start} if steps else start

    before, after = sizes(change, world.size)
    save(world, before, folder, state_of)
    found = restore(world, after, folder, state_of, dict.fromkeys(state_of(0, 1, 0), "own"))
    wanted = [state_of(rank, before, STEPS * (rank < before)) for rank in range(after)]
    assert repr(found) == repr(wanted)


def test_a_log_that_only_rank_0_keeps_survives_a_lost_node(world, folder):
    def state_of(rank, size, steps):
        return {"log": [0.5] * steps * (rank == 0), "position": [steps, rank]}

    save(world, world.size, folder, state_of)
    found = restore(world, world.size - 1, folder, state_of, {"state": "own"})
    assert found[0]["log"] == [0.5] * STEPS
    assert [one["position"] for one in found] == [[STEPS, rank] for rank in range(len(found))]


@any_ranks
@pytest.mark.parametrize("kind", [table.Nesting, table.Extending])
def test_a_subclass_of_averager_resumes(world, folder, kind, change):
    def call(action):
        def with_checkpointer(average):
            with closing(Checkpointer(folder, average)) as checkpointer:
                action(checkpointer, None)

        return with_checkpointer

    table.check_subclass(world, kind, change, call(Checkpointer.save), call(Checkpointer.restore))


def test_saving_a_step_again_is_safe_where_lookups_are_cached(comm, folder, monkeypatch):
    """As a client of NFS, rank 1 remembers the folder of a name, even once that is renamed."""
    folders, plain_open = {}, Path.open

    def cached_open(path, *arguments, **named):
        if comm.rank == 1 and path.is_relative_to(folder):
            if path.parent not in folders:
                folders[path.parent] = os.open(path.parent, os.O_RDONLY)
            path = Path(f"/proc/self/fd/{folders[path.parent]}/{path.name}")
        return plain_open(path, *arguments, **named)

    monkeypatch.setattr(Path, "open", cached_open)
    with closing(Checkpointer(folder, Averager(comm))) as checkpointer:
        checkpointer.save(np.full(3, comm.rank))
        checkpointer.save(np.full(3, comm.rank + 5))
        assert set(checkpointer.restore(None)) == {comm.rank + 5}
    for descriptor in folders.values():
        os.close(descriptor)
