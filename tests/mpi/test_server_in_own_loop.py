"""A parameter server deals out the batches of a user's loop, and warns of what it cannot honor."""

import copy
import itertools
import logging
import threading
import time

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.compress import TopK
from paropt_hpc.errors import ConfigError
from paropt_hpc.train import SGD, AllReduce, Config, Optimizer, ParameterServer, Replica, train

pytestmark = pytest.mark.mpi

TARGETS = np.random.default_rng(0).standard_normal((20, 4096))
INDICES = np.split(np.arange(20), [7, 8, 19])  # also batches with fewer samples than workers


def gathered(items):
    return sorted(itertools.chain(*MPI.COMM_WORLD.allgather(items)))


def served(comm, optimizer=None, **options):
    strategy = ParameterServer(comm, optimizer or SGD(0.1, 0.5), **options)
    return strategy, Replica(strategy, [w := np.zeros(4096)]), w


@pytest.mark.parametrize("options", [{}, {"compressor": TopK(1.0)}, {"servers": 2}])
@pytest.mark.parametrize("form", ["indices", "arrays"])
def test_dealt_batches_give_the_updates_of_one_process(comm, caplog, form, options):
    _, replica, w = served(comm, **options if options.get("servers", 0) < comm.size else {})
    own = [(rows + comm.rank) % 20 for rows in INDICES]  # those of rank 0 count
    batches = replica.batches(own if form == "indices" else [{"x": (TARGETS[i],)} for i in INDICES])
    sgd, expected = SGD(0.1, 0.5), np.zeros_like(w)
    for _ in range(2):
        for part in batches:
            replica.step([w - (TARGETS[part] if form == "indices" else part["x"][0]).mean(0)])
        for rows in INDICES:
            sgd.update(expected, expected - TARGETS[rows].mean(0))
        assert np.allclose(w, expected)
    assert not gathered(caplog.messages)


@pytest.mark.parametrize("options", [{"synchronous_steps": 2}, {"policy": "wait"}])
def test_each_task_is_done_once_though_a_worker_is_slow(comm, options):
    (strategy, replica, w), done = served(comm, **options), []
    assert not list(replica.tasks(0))
    for task in replica.tasks(10):
        time.sleep(0.003 * (comm.rank == 0))
        done.append(task)
        replica.step([w - 1])
    assert gathered(done) == list(itertools.product(range(10), range(strategy.workers)))


def test_a_skipped_part_is_left_out(comm, caplog):
    _, replica, w = served(comm, SGD(0.5))
    for step, shard in replica.tasks(3):
        if step and not shard:
            replica.step([w - 1])
    assert np.all(w == 0.75)
    assert ["taken no step" in line for line in gathered(caplog.messages)] == [True]


@pytest.mark.parametrize("held", [False, True])
def test_a_worker_that_leaves_ends_the_epoch_on_all_ranks(comm, held):
    strategy, replica, w = served(comm)
    tasks = iter(replica.tasks(50)) if held else replica.tasks(50)
    for step, _ in tasks:
        if comm.rank == 0 and step == 3:
            break
        replica.step([w - 1])
    for _ in replica.tasks(2):
        replica.step([w - 1])
    assert strategy.sequencer.version == 5 + (strategy.workers > 1)
    assert len(set(gathered([w[0]]))) == 1


def test_a_second_step_for_one_task_is_refused(comm):
    _, replica, w = served(comm)
    for _ in replica.tasks(1):
        replica.step([w])
        with pytest.raises(ConfigError, match="got a second"):
            replica.step([w])


@pytest.mark.mpi(min_size=2)
def test_a_step_of_another_server_inside_the_loop_is_refused(comm):
    (_, replica, w), (_, other, _) = served(comm), served(MPI.COMM_WORLD)
    for _ in replica.tasks(1):
        with pytest.raises(ConfigError, match="at a time"):
            other.step([w])
        replica.step([w])
    for _ in other.tasks(1):
        other.step([w])


def test_what_cannot_be_dealt_is_refused(comm):
    _, replica, w = served(comm)
    refused = [(itertools.count(), "make a list"), (range(5), "tasks"), ([(w, w[1:])], "one row")]
    refused += [(INDICES[comm.rank :], "same batches")] * (comm.size > 1)
    for batches, text in refused:
        with pytest.raises(ConfigError, match=text):
            list(replica.batches(batches))
    with pytest.raises(ConfigError, match="steps must be"):
        list(replica.tasks(comm.rank if comm.size > 1 else -1))
    with pytest.raises(ConfigError, match="only a ParameterServer"):
        Replica(AllReduce(comm), [w]).tasks(1)
    with pytest.raises(ConfigError, match="got NoneType"):
        ParameterServer(comm, None)


@pytest.mark.parametrize("change", ["clamp", "between epochs"])
def test_a_change_that_the_server_overwrites_gets_one_warning(comm, caplog, change):
    strategy, replica, w = served(comm, SGD(0.5))
    for _ in range(2):
        for _ in range(3 * strategy.works):
            replica.step([w - 1])
            np.minimum(w, 0.5 if change == "clamp" else 9, out=w)
        replica.finish()
        w += change == "between epochs" and comm.rank == 0
    warnings = gathered(caplog.messages)
    assert ["its parameters" in line for line in warnings] == [True] * (comm.size > 1)


@pytest.mark.mpi(min_size=2)
def test_a_rate_that_the_server_ignores_is_refused_on_all_ranks(comm):
    rate = [0.5]
    strategy, replica, w = served(comm, SGD(lambda step: rate[0]))
    for _ in range(3 * strategy.works):
        replica.step([w - 1])
        rate[0] /= 2
    with pytest.raises(ConfigError, match="learning rate"):
        replica.finish()


@pytest.mark.mpi(min_size=3)
@pytest.mark.medium
@pytest.mark.parametrize("policy", ["speculate", "drop"])
def test_an_early_worker_waits_beyond_the_timeout_and_the_rest_get_a_warning(comm, caplog, policy):
    strategy, replica, w = served(comm, policy=policy)
    strategy._mail.timeout = 1.0
    # An update of `speculate` takes one step for each worker.
    steps = 20 * (comm.size - 1) if policy == "speculate" else 40
    for _ in range(steps if comm.rank == 0 else strategy.works):
        time.sleep(0.04)
        replica.step([w - 1])
    replica.finish()
    assert np.allclose(w, 1, atol=0.01)
    assert ["only some workers" in line for line in gathered(caplog.messages)] == [True]


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize(
    "options",
    [{"policy": "drop"}, {"policy": "wait"}, {"policy": "sync"}, {"synchronous_steps": 0}],
)
def test_the_own_shard_of_a_slow_worker_counts_as_much_as_any(comm, caplog, options):
    strategy, replica, w = served(comm, SGD(0.05), **options)
    for _ in range(100 * strategy.works):
        time.sleep(0.003 * (comm.rank == 0))
        replica.step([w - (comm.rank == 0)])
    replica.finish()
    assert np.allclose(w, 1 / strategy.workers, atol=0.1)
    assert not gathered(caplog.messages)


@pytest.mark.mpi(min_size=4)
@pytest.mark.ranks(6)
@pytest.mark.parametrize("options", [{}, {"compressor": TopK(1.0)}, {"clip_norm": 1e3}])
def test_more_workers_than_the_bound_admits_may_meet_and_lose_no_gradient(comm, options):
    strategy, replica, w = served(comm, SGD(0.1), policy="drop", bound=1, **options)
    workers = MPI.COMM_WORLD.Split(int(strategy.works))
    for _ in range(2):
        for step in range(30 * strategy.works):
            time.sleep(0.002 * (comm.rank == 0))
            replica.step([w - (comm.rank == 0)])
            if step % 10 == 9:
                workers.Barrier()
        replica.finish()
    workers.Free()
    assert strategy.sequencer.histogram.sum() == 60 * strategy.workers
    assert np.allclose(w, 1 / strategy.workers, atol=0.1)


@pytest.mark.mpi(min_size=3)
@pytest.mark.ranks(3, 6)
def test_own_shards_take_the_steps_of_all_reduce_and_their_workers_may_meet(comm):
    strategy, replica, w = served(comm, SGD(0.01), synchronous_steps=0)
    workers = MPI.COMM_WORLD.Split(int(strategy.works))
    for step in range(30 * strategy.works):
        time.sleep(0.002 * (comm.rank >= step % 3))
        replica.step([np.full_like(w, comm.rank + 1)])
        if step % 4 == 3:
            workers.Barrier()
    replica.finish()
    workers.Free()
    assert strategy.sequencer.version == 30
    assert np.allclose(w, -0.3 * (strategy.workers + 1) / 2)


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("policy", ["drop", "speculate"])
@pytest.mark.parametrize("names_policy", [True, False], ids=["today", "0.17.0"])
def test_a_state_continues_with_its_policy(comm, policy, names_policy):
    def run(strategy, replica, w):
        for _ in range(6 * strategy.works):
            replica.step([np.ones_like(w)])
        replica.finish()

    first, second = served(comm, policy=policy), served(comm)
    run(*first)
    state = copy.deepcopy(first[0].state_dict())
    if not names_policy:
        del state["sequencer"]["speculates"]
    second[0].load_state_dict(state)
    second[2][:] = first[2]
    run(*first)
    run(*second)
    assert second[0].sequencer.policy == policy
    assert np.allclose(second[2], first[2])


class Wrapper(Optimizer):
    """Keeps the vector of its first call; beside a lock, all copies share it."""

    bound = lock = None

    def apply(self, params, gradient):
        self.bound = self.bound or [self.lock, params]
        self.bound[1] -= self.lr * gradient


@pytest.mark.mpi(min_size=3)
@pytest.mark.parametrize("start", [0, 3])
@pytest.mark.parametrize("lock", [None, threading.Lock()], ids=["copied", "shared"])
def test_an_optimizer_whose_copy_does_not_move_gets_synchronous_updates(comm, caplog, lock, start):
    (optimizer := Wrapper(0.5)).lock = lock
    strategy, replica, w = served(comm, optimizer, bound=1, synchronous_steps=start)
    for _ in range(2):
        stale = strategy.sequencer.histogram[1]
        for _ in replica.tasks(10):
            replica.step([np.ones_like(w)])
    assert np.allclose(w, -10)
    assert strategy.sequencer.histogram[1] == stale
    assert ["cannot speculate" in line for line in gathered(caplog.messages)] == [True]


@pytest.mark.mpi(min_size=3)
def test_a_rate_of_zero_does_not_end_speculation(comm, caplog):
    optimizer = type("Own", (SGD,), {"__module__": "user"})(lambda step: 0.1 * (step > 3))
    strategy, replica, w = served(comm, optimizer, synchronous_steps=0)
    for _ in range(2):
        stale = strategy.sequencer.histogram[1:].sum()
        for _ in replica.tasks(8):
            replica.step([w - 1])
    assert strategy.sequencer.histogram[1:].sum() > stale
    assert not gathered(caplog.messages)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("rate", "strategy", "policy", "advises"),
    [
        ({}, {}, "speculate", False),
        ({"lr": 0.1}, {}, "speculate", False),
        ({"lr": 0.1}, {"group": 1}, "drop", True),
        ({"lr": 0.1}, {"staleness_policy": "drop"}, "drop", False),
    ],
)
def test_the_engine_prints_its_policy(comm, caplog, rate, strategy, policy, advises):
    caplog.set_level(logging.INFO, "paropt_hpc")
    tables = {"train": {"epochs": 1, "batch": 500} | rate, "model": {"hidden": [8]}}
    train(Config(strategy={"name": "parameter-server"} | strategy, **tables), comm)
    (line,) = (one for one in gathered(caplog.messages) if one.startswith("parameter server"))
    assert f'= "{policy}"' in line
    assert ("learns better" in line) == advises
