"""On other ranks, each value follows the table or the user's rule, or is refused by name."""

import ast
import signal
from contextlib import closing

import numpy as np
import pytest
from checkpoint_states import first_ranks, sizes

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import fixed_nodes

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3)]

other_ranks = pytest.mark.parametrize("change", ["fewer", "more"])


def part(rank, size, dtype=float):
    return np.array_split(np.arange(61, dtype=dtype), size)[rank]


def noise(*seeds):
    return np.random.default_rng(seeds).normal(size=40)


def job(world, size, folder, loop, rules=None, **options):
    """Return from each rank its error, or the result of `loop(checkpointer, restore, average)`."""
    found = None
    with first_ranks(world, size) as comm:
        if comm:
            with closing(Checkpointer(folder, average := Averager(comm, **options))) as own:
                try:
                    found = loop(own, lambda start: own.restore(start, rules), average)
                    own.save()
                except ConfigError as error:
                    found = error
    return world.allgather(found)[:size]


def advancing(state_of):
    """Return a loop that restores step 0 of a state, and saves its step 3."""

    def loop(own, restore, average):
        place = average.comm.rank, average.comm.size
        found = restore(state_of(*place, 0))
        average(noise(9))  # a gradient of the same shape as some of the values
        own.step(state_of(*place, 3))
        return found

    return loop


# Each takes the rank, the number of ranks and the steps taken.
OWN = {
    "field": lambda r, n, t: part(r, n) * 0.9**t,
    "blocks by their number": lambda r, n, t: {k: np.full(2, k + t / 2) for k in range(r, 12, n)},
    "walkers": lambda r, n, t: noise(r) + t,
    "tallies that are alike": lambda r, n, t: t * (1000 + noise(r)),
    "hits": lambda r, n, t: (5 + r) * t,
    "two counters": lambda r, n, t: np.full(2, r * t, np.uint32),
    "order of samples": lambda r, n, t: np.random.default_rng([r, t]).permutation(60 // n),
    "losses": lambda r, n, t: [r + k / 2 for k in range(t)],
    "replay buffer": lambda r, n, t: [(noise(r, k), k) for k in range(t + r * t)],
}


@pytest.mark.parametrize("name", OWN)
def test_what_differs_is_refused_with_a_line_that_resumes(world, folder, name):
    loop = advancing(lambda r, n, t: {"u": OWN[name](r, n, t), "w": np.full(40, 1.0 * t)})
    job(world, world.size, folder, loop)
    (text,) = set(map(str, job(world, world.size - 1, folder, loop)))
    assert "its own state['u'], which" in text
    assert len(Checkpointer.read_ranks(folder)) == world.size
    rules = ast.literal_eval(text.partition("redistribute=")[2])
    assert all(set(one["w"]) == {3} for one in job(world, world.size - 1, folder, loop, rules))


@other_ranks
def test_sums_and_concatenations_keep_all(world, folder, change):
    def state(rank, size, steps):
        rows = np.outer([1, -1], np.split(np.arange(60.0), [7, 8, 30][: size - 1])[rank] + steps)
        return {"hits": np.full(3, (rank + 1) * steps), "count": steps, "u": rows}

    before, after = sizes(change, world.size)
    job(world, before, folder, advancing(state))
    rules = {"hits": "sum", "count": "sum", "u": ("concatenate", 1)}
    found = job(world, after, folder, advancing(state), rules)
    assert set(sum(one["hits"] for one in found)) == {3 * sum(range(1, before + 1))}
    assert sum(one["count"] for one in found) == 3 * before
    for rank, one in enumerate(found):
        assert np.array_equal(one["u"], state(rank, after, 3)["u"])


def test_after_one_rank_the_new_values_tell_what_differs(world, folder):
    loop = advancing(lambda r, n, t: {"walkers": noise(r) + t, "w": np.full(2, 1.0 * t)})
    job(world, 1, folder, loop)
    assert all('{"walkers": "own"}' in str(one) for one in job(world, world.size, folder, loop))


def test_no_generator_repeats_its_numbers_when_a_job_shrinks_and_grows(world, folder):
    def loop(own, restore, average):
        state = restore([np.random.default_rng(average.comm.rank), np.random.default_rng(99)])
        drawn = [one.random() for one in state]
        own.step(state)
        return drawn

    counts = [world.size - 1, world.size, 1, 1, world.size - 1, world.size]
    runs = [job(world, size, folder, loop) for size in counts]
    for rank in range(world.size):
        own = [run[rank][0] for run in runs if rank < len(run)]
        assert own == np.random.default_rng(rank).random(len(own)).tolist()
    common = [{one[1] for one in run} for run in runs]
    assert common == [{one} for one in np.random.default_rng(99).random(len(runs))]


def assigned(average, w):
    w[:] = average(w)
    return w


def changed_afterward(average, w):
    w = average(w)
    w += 1
    return w


@pytest.mark.parametrize("options", [{}, {"topology": "ring"}], ids=["local SGD", "gossip"])
@pytest.mark.parametrize("mixed", [assigned, changed_afterward, lambda mix, w: mix(w, out=w)])
def test_only_what_an_averager_has_returned_takes_the_mean(world, folder, options, mixed):
    def loop(own, restore, average):
        w, hits = found = restore((np.zeros(40), np.zeros(40)))
        for step in range(own.steps, 7):
            w, hits = w + noise(world.rank, step), hits + noise(world.rank)
            own.step((w := w if step % 4 else mixed(average, w), hits))
        return found if own.saved_ranks else (w, hits)

    saved = np.array(job(world, world.size, folder, loop, **options))
    job(world, world.size, folder, loop, **options)  # which sees no call
    assert str(job(world, 1, folder, loop, **options)[0]).endswith('redistribute={1: "sum"}')
    ((w, hits),) = job(world, 1, folder, loop, {1: "sum"}, **options)
    np.testing.assert_allclose([w, hits], [saved[:, 0].mean(0), saved[:, 1].sum(0)])


@pytest.mark.parametrize("kind", [float, np.float32, np.array])
def test_a_single_number_may_be_a_parameter(world, comm, folder, kind):
    with closing(Checkpointer(folder, average := Averager(comm))) as own:
        own.step(state := [*average([noise(0), kind(0.3)]), 0.0])
        own.save([state[0], kind(1.0 * comm.rank), 0.0])
    ((_, bias, _),) = job(world, 1, folder, lambda _, restore, average: restore(None))
    assert repr(bias) == repr(kind((comm.size - 1) / 2))


def test_the_calls_of_another_averager_do_not_hide_the_parameters(world, comm, folder):
    average, for_metrics, w = Averager(comm), Averager(comm), noise(comm.rank)
    with closing(Checkpointer(folder, average, for_metrics)) as own:
        for step in range(20):
            w = average(w) if step == 10 else w + noise(comm.rank)
            own.step((w, for_metrics(noise(comm.rank, step))))
        own.save()
    ((found, _),) = job(world, 1, folder, lambda _, restore, average: restore(None))
    np.testing.assert_allclose(found, comm.allreduce(w, "mean"))


def test_groups_that_average_apart_are_not_blended(world, comm, folder):
    with comm.split(comm.rank) as alone:
        own = Checkpointer(folder, Averager(comm), apart := Averager(alone))
        own.save(apart(noise(comm.rank)))
        own.close()
    (error,) = job(world, 1, folder, lambda _, restore, average: restore(None))
    assert "its own state, which" in str(error)


@pytest.mark.parametrize(
    ("rules", "nodes"), [(None, 6), ({"hits": "sum"}, None), ({"hit": "sum"}, 6), (len, None)]
)
def test_a_job_keeps_its_nodes_if_others_would_be_refused(world, folder, monkeypatch, rules, nodes):
    def state(rank, _, steps):
        return {"hits": rank * steps, "rng": np.random.default_rng(rank)}

    def reading(own, restore, _):
        restore(state(0, 0, 0))
        return fixed_nodes.read(path)

    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "6")
    monkeypatch.setenv(fixed_nodes.VARIABLE, str(path := folder / "after a save"))
    job(world, world.size, folder, advancing(state), rules)
    assert fixed_nodes.read(path) == nodes
    monkeypatch.setenv(fixed_nodes.VARIABLE, str(path := folder / "after a restore"))
    assert job(world, world.size, folder, reading, rules)[0] == nodes
    if nodes:
        monkeypatch.setenv("SLURM_JOB_NUM_NODES", str(6 // world.size))
        monkeypatch.setenv(fixed_nodes.VARIABLE, str(path := folder / "after a refusal"))
        job(world, 1, folder, reading, rules)
        assert fixed_nodes.read(path) == nodes


def test_a_stop_saves_at_once_and_leaves_the_nodes_to_the_next_start(world, folder, monkeypatch):
    def stop():
        with closing(Checkpointer(folder / "run", Averager(world))) as checkpointer:
            checkpointer.restore(0)
            checkpointer.step(world.rank)  # from now on it catches signals
            signal.raise_signal(signal.SIGTERM)
            for _ in range(1000):
                checkpointer.step(world.rank)

    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "6")
    monkeypatch.setenv(fixed_nodes.VARIABLE, str(path := folder / "nodes"))
    with pytest.raises(SystemExit):
        stop()
    assert fixed_nodes.read(path) is None
    with closing(Checkpointer(folder / "run", Averager(world))) as checkpointer:
        assert checkpointer.restore(0) == world.rank
    world.barrier()
    assert fixed_nodes.read(path) == 6
