"""The speculating server without MPI, for orders of arrival that hypothesis draws."""

import copy
import threading
from collections import defaultdict

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc._stored.pinned_defaults import with_fixed_defaults
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.train import SGD, AdamW, Batch, Config, Dataset, ParameterServer, Trainer
from paropt_hpc.train.defaults import Defaults
from paropt_hpc.train.optimizers import LAMB, Optimizer
from paropt_hpc.train.strategies.server_scheduler import Kind, SpeculatingSequencer
from paropt_hpc.train.strategies.server_slice import ServerSlice

START, CLIP_NORM = np.array([1.0, -2.0, 0.5]), 2.0
SAMPLES = Batch(np.eye(8, dtype="f"), np.arange(8) % 2)
DATA = Dataset(SAMPLES, SAMPLES, 2)


class OwnState(Optimizer):
    """Keeps its state outside the buffers, beside something that cannot be copied."""

    def __init__(self):
        super().__init__(0.1)
        self.sums, self.lock = [np.zeros(3)], threading.Lock()

    def apply(self, params, gradient):
        self.sums[0] += gradient
        params -= self.lr * self.sums[0]


OPTIMIZERS = [
    lambda: SGD(lambda step: 0.1 / (1 + step), 0.9),
    lambda: AdamW(0.1, weight_decay=0.1),
    lambda: LAMB(0.1, [slice(0, 1), slice(1, 3)]),
    OwnState,
]


class Server:
    """Carries out the actions of a sequencer, and records what workers push and pull."""

    def __init__(self, sequencer, tasks, optimizer=OPTIMIZERS[0]):
        sequencer.open(tasks)
        self.sequencer, self.optimizer, self.workers = sequencer, optimizer, sequencer.workers
        self.slice = ServerSlice(START.copy(), optimizer(), self.workers, clip_norm=CLIP_NORM)
        self.busy = {one: (-1 if tasks else 0, one, START) for one in range(self.workers)}
        self.pushed, self.tasks, self.passes = defaultdict(list), [], 0

    def arrive(self, worker, more=True):
        """Return the workers that are answered."""
        version, task, pulled = self.busy.pop(worker)
        gradient, answered = pulled + np.sin(task + START), []
        actions = self.sequencer.arrive(worker, version if more else -1, 1 + task % 3, more=more)
        for kind, other, number in actions:
            if kind == Kind.SELECT:
                self.slice.selected = number
            elif kind == Kind.ACCEPT:
                self.slice.accept(gradient, number)
                self.pushed[task // self.workers].append((gradient, number))
                self.tasks.append(task)
            elif kind == Kind.UPDATE:
                self.slice.update()
            elif kind == Kind.SPECULATE:
                self.slice.speculate(number, overwrite=False)
                self.passes += number
            elif kind == Kind.REPLY:
                self.busy[other] = self.sequencer.version, number, self.slice.speculation
                answered.append(other)
        return answered

    def replayed(self, before=np.inf):
        """Train from the start, on the gradients that the batches before one have so far."""
        params, optimizer = START.copy(), self.optimizer()
        for batch in sorted(one for one in self.pushed if one < before):
            gradients, weights = zip(*self.pushed[batch], strict=True)
            mean = np.average(gradients, axis=0, weights=weights)
            square, count = mean @ mean, len(gradients)
            if count > 1 and batch >= min(self.pushed) + self.sequencer.version:  # it is open
                variance = np.average(np.square(gradients - mean).sum(1), weights=weights)
                square -= (1 - count / self.workers) * min(square, variance / (count - 1))
            optimizer.update(params, mean * min(1, CLIP_NORM / np.sqrt(square)))
        return params


SEQUENCERS = st.builds(
    SpeculatingSequencer, st.integers(1, 5), st.integers(1, 4), st.integers(0, 2)
)
ORDERS = st.randoms(use_true_random=True)


def next_worker(server, order):
    return order.choices(list(server.busy), [3**worker for worker in server.busy])[0]


@pytest.mark.medium
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@settings(max_examples=15, deadline=None)
@given(SEQUENCERS, st.integers(0, 7), st.integers(8, 30), ORDERS)
def test_pulls_and_result_are_those_of_a_replay(optimizer, sequencer, first, stop, order):
    server = Server(sequencer, range(first, stop), optimizer)
    while not sequencer.closed:
        for worker in server.arrive(next_worker(server, order)):
            _, task, pulled = server.busy[worker]
            assert np.allclose(pulled, server.replayed(task // server.workers))
    assert sorted(server.tasks) == list(range(first, stop))
    assert (sequencer.version, sequencer.histogram.sum()) == (len(server.pushed), stop - first)
    assert np.allclose(server.slice.params, server.replayed())


@settings(max_examples=30, deadline=None)
@given(SEQUENCERS, ORDERS)
def test_workers_of_a_users_loop_may_leave_at_any_time(sequencer, order):
    server = Server(sequencer, None)
    left = [order.randrange(8) for _ in range(server.workers)]
    total = sum(left)
    while not sequencer.closed:
        worker = next_worker(server, order)
        left[worker] -= 1
        server.arrive(worker, more=left[worker] >= 0)
    assert len(set(server.tasks)) == len(server.tasks) == total
    assert np.allclose(server.slice.params, server.replayed())


@settings(max_examples=30, deadline=None)
@given(SEQUENCERS, st.integers(0, 20), st.booleans(), ORDERS)
def test_an_early_end_leaves_no_update_open(sequencer, arrivals, abandons, order):
    server = Server(sequencer, range(1000))
    for _ in range(arrivals):
        server.arrive(next_worker(server, order))
    sequencer.abandon() if abandons else sequencer.stop(server.workers)
    while not sequencer.closed:
        server.arrive(next_worker(server, order))
    assert sorted(server.tasks) == list(range(sequencer.reached))
    assert abandons or sequencer.reached == sequencer.version * server.workers <= arrivals + 4
    assert np.allclose(server.slice.params, server.replayed())


def test_a_pull_waits_for_all_gradients_at_the_start_and_then_for_half():
    server = Server(SpeculatingSequencer(4, 4, synchronous_steps=2), None)
    assert [server.arrive(worker) for worker in range(4)] == [[], [], [], [0, 1, 2, 3]]
    assert [server.arrive(worker) for worker in range(4)] == [[], [0, 1], [2], [3]]


@pytest.mark.parametrize("bound", [1, 3])
def test_the_others_wait_for_a_straggler_at_the_bound(bound):
    server = Server(SpeculatingSequencer(4, bound, 0), range(100))
    for worker in range(4):
        server.arrive(worker)
    while fast := max(server.busy):
        server.arrive(fast)
    assert server.sequencer.histogram.tolist() == [3] + bound * [4]
    assert len(server.arrive(0)) == 4
    assert server.sequencer.version == bound + 1


@pytest.mark.parametrize("workers", [8, 64])
def test_more_workers_need_no_more_passes_of_the_optimizer(workers):
    server = Server(SpeculatingSequencer(workers, 4, 0), None)
    for worker in 5 * list(range(workers)):
        server.arrive(worker)
    assert server.passes == 5 * 4


@given(
    workers=st.integers(1, 8),
    bound=st.integers(1, 4),
    meetings=st.lists(st.integers(1, 4), min_size=1, max_size=4),
    random=st.randoms(use_true_random=True),
)
def test_workers_on_own_shards_may_meet_after_equally_many_steps(workers, bound, meetings, random):
    server = Server(SpeculatingSequencer(workers, bound, 0), None)
    for steps in meetings:
        left = dict.fromkeys(range(workers), steps)
        while ready := [worker for worker in server.busy if left[worker]]:
            left[worker := random.choice(ready)] -= 1
            server.arrive(worker)
        assert len(server.busy) == workers, "a worker never gets there"
    assert server.sequencer.version == sum(meetings)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"group": 3}, "one gradient for each of 1 workers, got group = 3"),
        ({"synchronous_steps": -1}, "at least 0, got -1"),
        ({"synchronous_steps": 5, "policy": "wait"}, "needs the staleness policy 'speculate'"),
        ({"clip_norm": 0}, "clip_norm must be above 0"),
    ],
)
def test_bad_options_are_refused(options, text):
    with pytest.raises(ConfigError, match=text):
        ParameterServer(SerialCommunicator(), SGD(0.1), 4, **{"policy": "speculate"} | options)


@pytest.mark.parametrize("policy", ["drop", "speculate"])
def test_a_loop_on_one_rank_resumes(policy):
    first, second = (
        ParameterServer(SerialCommunicator(), AdamW(0.1), 4, policy=policy) for _ in range(2)
    )
    first.start(params := START.copy())
    first.step(params, params.copy())
    first.end_epoch(params)
    second.start(resumed := params.copy())
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    first.step(params, params.copy())
    second.step(resumed, resumed.copy())
    assert np.array_equal(resumed, params)


@pytest.mark.parametrize(
    ("options", "policy"),
    [
        ({}, "speculate"),
        ({"bound": 2, "synchronous_steps": 3}, "speculate"),
        ({"group": 1}, "drop"),
        ({"look_ahead": True}, "drop"),
        ({"look_ahead": False, "policy": "wait"}, "wait"),
    ],
)
def test_the_class_speculates_unless_it_gets_an_argument_of_another_policy(options, policy):
    assert ParameterServer(SerialCommunicator(), SGD(0.1), **options).sequencer.policy == policy


def server_config(strategy=(), **tables):
    return Config(strategy={"name": "parameter-server", **dict(strategy)}, **tables)


@pytest.mark.parametrize(
    ("config", "policy", "group"),
    [
        (server_config(), "speculate", 1),
        (server_config({"servers": 2}, train={"clip_norm": 1.0}), "speculate", 1),
        (server_config(train={"lr": 0.1}), "speculate", 1),
        (server_config({"group": 2}, train={"lr": 0.1}), "drop", 2),
        (server_config({"group": 1}), "drop", 1),
        (server_config({"staleness_policy": "drop"}), "drop", 4),
        (server_config({"staleness_bound": 4}), "speculate", 1),
        (server_config({"look_ahead": True}), "drop", 4),
        (with_fixed_defaults(server_config()), "drop", 1),
    ],
)
def test_a_new_run_speculates_unless_it_sets_a_key_of_another_policy(config, policy, group):
    strategy = Defaults(config).fit_data(DATA, 5).strategy
    assert (strategy.staleness_policy, strategy.group) == (policy, group)


@pytest.mark.parametrize(("own", "policy"), [({}, "speculate"), ({"look_ahead": True}, "drop")])
def test_a_stored_run_keeps_its_policy(tmp_path, own, policy):
    run = {"dir": str(tmp_path), "resume": True}
    for epochs, strategy in (1, own), (2, {}):
        config = server_config(strategy, run=run, train={"epochs": epochs})
        trainer = Trainer(config, SerialCommunicator(), DATA)
        assert trainer.run().steps == epochs
        assert trainer.strategy.sequencer.policy == policy


@pytest.mark.parametrize("noise", [0, 1, 3])
def test_half_of_the_gradients_predict_the_length_of_a_clipped_step(noise):
    gradients = 1 + noise * np.random.default_rng(0).standard_normal((8, 20_000))
    server = ServerSlice(np.zeros(20_000), SGD(1.0), 8, clip_norm=1.0)
    for count, gradient in enumerate(gradients, 1):
        server.accept(gradient, 1)
        if count == 4:
            server.speculate(1)
    server.update()
    assert server.speculation.mean() == pytest.approx(server.params.mean(), rel=0.01 * noise + 1e-9)
