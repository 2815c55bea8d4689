"""The parameter server: bounded staleness, no sample lost, and plain SGD with one worker."""

import itertools
import time

import numpy as np
import pytest
from mpi4py import MPI

from paropt_hpc.comm import Communicator, SerialCommunicator
from paropt_hpc.compress import TopK
from paropt_hpc.errors import CollectiveTimeout, ConfigError, DivergenceError
from paropt_hpc.train import SGD, Config, ParameterServer, Replica, Trainer

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, gate=(1, 4))]

N, STEPS = 4096, 12  # large enough to be compressed
SPECULATING = {"staleness_policy": "speculate", "synchronous_steps": 2}


def gradient_of(rank, params, step):
    """Return the gradient of a quadratic function, the same on every rank, plus noise."""
    noise = np.random.default_rng([rank, step]).standard_normal(N)
    return params - np.arange(N) + 0.1 * noise


def start_params():
    return np.random.default_rng(3).standard_normal(N)


def run(strategy, comm, steps=STEPS, pause=0.0):
    params = start_params() + comm.rank  # only rank 0's count
    strategy.start(params)
    for step in range(steps if strategy.works else 0):
        strategy.step(params, gradient_of(comm.rank, params, step), (1 + comm.rank, 1))
        time.sleep(pause * comm.rank)
    strategy.finish(params)
    return params


def plain_sgd(steps=STEPS):
    sgd, params = SGD(0.1, momentum=0.9), start_params()
    for step in range(steps):
        sgd.update(params, gradient_of(0, params, step))
    return params


def equal_everywhere(comm, array):
    copies = comm.allgather_bytes(array.view(np.uint8))
    return all(np.array_equal(copy, copies[0]) for copy in copies)


@pytest.mark.parametrize("compressor", [None, TopK(0.1)])
def test_one_rank_is_plain_sgd_to_the_bit(compressor):
    with Communicator(MPI.COMM_SELF) as alone:
        params = run(ParameterServer(alone, SGD(0.1, 0.9), 1, compressor), alone)
    assert np.array_equal(params, plain_sgd())


@pytest.mark.parametrize("compressor", [None, TopK(1.0)])
def test_one_worker_and_any_number_of_servers_is_plain_sgd_to_the_bit(comm, compressor):
    servers = max(1, comm.size - 1)
    strategy = ParameterServer(comm, SGD(0.1, 0.9), 1, compressor, servers=servers)
    params = run(strategy, comm)
    assert np.array_equal(params, plain_sgd())
    assert equal_everywhere(comm, params)
    assert strategy.sequencer.histogram.tolist() == [STEPS, 0]


def test_a_small_gradient_is_pushed_uncompressed(comm, monkeypatch):
    monkeypatch.setitem(globals(), "N", 30)
    servers = max(1, comm.size - 1)
    strategy = ParameterServer(comm, SGD(0.1, 0.9), 1, TopK(0.1), servers=servers)
    assert np.array_equal(run(strategy, comm), plain_sgd())
    assert strategy.sent_whole


@pytest.mark.parametrize("look_ahead", [True, False])
def test_a_pull_extrapolates_the_parameters(comm, look_ahead):
    strategy = ParameterServer(comm, SGD(0.1, 0.9), comm.size, look_ahead=look_ahead)
    params, gradient = start_params(), np.arange(N, dtype=np.float64)
    strategy.start(params)
    if comm.rank == 0:
        strategy.step(params, gradient)
        late = strategy.workers - 1 if look_ahead else 0
        assert np.allclose(params, start_params() - 0.1 * (1 + late) * gradient)
    strategy.finish(params)
    assert np.allclose(params, start_params() - 0.1 * gradient)


@pytest.mark.mpi(min_size=4)
@pytest.mark.ranks(6)
def test_a_pull_looks_no_further_ahead_than_the_bound(comm):
    strategy = ParameterServer(comm, SGD(0.1, 0.9), 1, policy="drop")
    params, gradient = start_params(), np.arange(N, dtype=np.float64)
    strategy.start(params)
    if strategy.works:
        strategy.step(params, gradient.copy())
    moved = start_params() - params
    strategy.finish(params)
    # All gradients but one make the first update, so the last two workers pull after it.
    pulled = comm.transport.mpi.allgather(moved)
    assert sum(np.allclose(one, 0.1 * (1 + 1) * gradient) for one in pulled) == 2


@pytest.mark.parametrize("policy", ["drop", "wait", "sync"])
@pytest.mark.parametrize(("servers", "group"), [(1, 1), (2, 1), (1, 2)])
def test_no_gradient_is_applied_beyond_the_bound(comm, policy, servers, group):
    if servers >= comm.size:
        servers = 1
    strategy = ParameterServer(
        comm, SGD(0.05), 1, TopK(0.5), servers=servers, policy=policy, group=group
    )
    params = run(strategy, comm, pause=0.001)  # higher ranks are slower
    metrics = strategy.metrics(params)
    assert equal_everywhere(comm, params)
    assert max(int(at) for at in metrics["staleness"]) <= 1
    assert sum(metrics["staleness"].values()) + metrics["dropped"] == STEPS * strategy.workers
    if policy == "drop":  # which pools the gradients of the workers' own shards
        assert metrics["dropped"] == 0
        group = max(group, strategy.workers - 1)
    assert metrics["version"] == -(-sum(metrics["staleness"].values()) // group)


def test_a_group_is_the_mean_over_samples(comm):
    """All gradients of one step make one update, in any order of arrival."""
    workers = max(1, comm.size - 1)
    strategy = ParameterServer(comm, SGD(0.1), 1, policy="wait", group=workers)
    params = run(strategy, comm, steps=1)
    start = start_params()
    weights = np.arange(1, workers + 1)
    gradients = [gradient_of(rank, start, 0) for rank in range(workers)]
    assert np.allclose(params, start - 0.1 * np.average(gradients, axis=0, weights=weights))


def config_of(comm, *, resume_from=None, **settings):
    sections = {
        "train": {"epochs": 3, "batch": 120, "lr": 0.05},
        "model": {"hidden": [8]},
        "strategy": {"name": "parameter-server", **settings.pop("strategy", {})},
    }
    if resume_from is not None:
        sections["run"] = {"dir": str(resume_from), "resume": True}
    return Config.model_validate(sections | settings)


class Recorder(Trainer):
    """Remembers the samples of every gradient."""

    def __init__(self, config, comm):
        super().__init__(config, comm)
        self.seen, compute = [], self.step.compute_gradient

        def recorded(shard, batch=None):
            self.seen += shard.indices.tolist()
            return compute(shard, batch)

        self.step.compute_gradient = recorded


@pytest.mark.medium
@pytest.mark.parametrize("policy", ["wait", "sync", "speculate"])
def test_every_sample_of_an_epoch_is_seen_once_though_one_rank_is_slow(comm, policy):
    strategy = {"staleness_policy": policy, "staleness_bound": 2}
    strategy |= SPECULATING if policy == "speculate" else {}
    config = config_of(comm, strategy=strategy, debug={"slow_rank": 0, "slow_factor": 3.0})
    trainer = Recorder(config, comm)
    summary = trainer.run()
    seen = sorted(itertools.chain(*MPI.COMM_WORLD.allgather(trainer.seen)))
    assert seen == sorted(3 * list(range(trainer.sampler.n)))
    assert summary.steps == 36
    assert equal_everywhere(comm, trainer.params)
    assert trainer.strategy.sequencer.histogram.size == 3


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"strategy": {"group": 3, "staleness_policy": "sync"}},
        {"compress": {"method": "topk", "density": 0.1}},
        {"strategy": SPECULATING},
        {"strategy": SPECULATING, "compress": {"method": "topk", "density": 0.1}},
    ],
)
def test_every_variant_learns(comm, settings, folder):
    # Asynchrony acts like additional momentum.
    settings["train"] = {"epochs": 8, "batch": 60, "lr": 0.1, "momentum": 0.5}
    settings["model"] = {"hidden": [64]}
    settings["run"] = {"dir": str(folder / "run")}
    summary = Trainer(config_of(comm, **settings), comm).run()
    assert summary.test_accuracy > 0.85
    if comm.rank == 0:
        assert '"staleness": {"0":' in (folder / "run" / "metrics.jsonl").read_text()


@pytest.mark.medium
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("optimizer", ["sgd", "adamw"])
def test_the_synchronous_start_has_the_batches_rate_and_clipping_of_allreduce(
    comm, optimizer, servers
):
    train = {"optimizer": optimizer, "epochs": 2, "batch": 359, "lr": 0.05, "clip_norm": 0.1}
    tables = {"train": train | {"warmup_epochs": 1}, "model": {"hidden": [8], "dtype": "float64"}}
    strategy = {"staleness_policy": "speculate", "servers": servers if servers < comm.size else 1}
    served = Trainer(config_of(comm, strategy=strategy, **tables), comm)
    alone = Trainer(Config(**tables), SerialCommunicator())
    assert served.run().steps == alone.run().steps
    assert np.allclose(served.params, alone.params, rtol=0, atol=1e-9)


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("compressor", [None, TopK(1.0)])
def test_a_speculation_is_exact_if_all_workers_have_the_same_loss(comm, servers, compressor):
    """In a user's loop, whose workers differ in their pace and in their number of steps."""
    options = {"policy": "speculate", "synchronous_steps": 0, "clip_norm": 50.0}
    servers = servers if servers < comm.size else 1
    strategy = ParameterServer(comm, SGD(0.1, 0.9), 2, compressor, servers=servers, **options)
    replica = Replica(strategy, [params := start_params()])
    for _ in range(2):
        for _ in range(max(0, 9 - 4 * comm.rank) * strategy.works):
            time.sleep(0.005 * comm.rank)
            replica.step([params])
        replica.finish()
    sgd, expected = SGD(0.1, 0.9), start_params()
    for _ in range(strategy.sequencer.version):
        sgd.update(expected, expected * min(1, 50 / np.linalg.norm(expected)))
    assert np.allclose(params, expected)
    assert strategy.sequencer.histogram.sum() == 2 * sum([9, 5, 1][: strategy.workers])
    assert strategy.sequencer.histogram[1:].any() == (strategy.workers > 1)


def test_speculation_refuses_another_group(comm):
    with pytest.raises(ConfigError, match="got group = 99; leave it out"):
        Trainer(config_of(comm, strategy=SPECULATING | {"group": 99}), comm)


def test_servers_without_a_worker_are_refused(comm):
    for servers in (comm.size, comm.size + 3):
        if servers == 1:
            continue
        with pytest.raises(ConfigError, match="a parameter server needs a worker: of"):
            ParameterServer(comm, SGD(0.1), 1, servers=servers)


def test_a_staleness_bound_of_zero_is_refused(comm):
    with pytest.raises(ConfigError, match="must be at least 1, got 0: with 0 a gradient"):
        Trainer(config_of(comm, strategy={"staleness_bound": 0}), comm)


def test_a_server_takes_no_steps(comm):
    strategy = ParameterServer(comm, SGD(0.1), 1)
    params = start_params()
    strategy.start(params)
    if not strategy.works:
        with pytest.raises(ConfigError, match="is a server and takes no steps"):
            strategy.step(params, params)
    strategy.finish(params)


@pytest.mark.parametrize("strategy", [{}, SPECULATING])
def test_divergence_is_raised_everywhere(comm, strategy):
    train = {"epochs": 3, "batch": 120, "lr": 1e30}
    with pytest.raises(DivergenceError, match=r"the loss is nan on rank \d in epoch 1"):
        Trainer(config_of(comm, train=train, strategy=strategy), comm).run()
    comm.barrier()


@pytest.mark.medium
@pytest.mark.parametrize("policy", ["drop", "speculate"])
def test_a_missing_worker_is_reported(world, policy):
    if world.Get_size() == 1:
        return
    comm = Communicator(world, check=False)
    strategy = ParameterServer(comm, SGD(0.1), 1, policy=policy)
    params = start_params()
    strategy.start(params)
    strategy._mail.timeout = 0.5  # only once all ranks have started
    if comm.rank == strategy.servers.start:
        with pytest.raises(CollectiveTimeout, match=r"rank 0 \(worker\) did not push within 0.5 s"):
            strategy.finish(params)
    world.Barrier()


@pytest.mark.parametrize("servers", [1, 2])
def test_another_number_of_ranks_takes_over_slices_and_residuals(comm, servers):
    """The state is that of two workers and two servers, with distinct slices and residuals."""
    if servers >= comm.size:
        servers = 1
    strategy = ParameterServer(comm, SGD(0.1, 0.9), 1, TopK(0.1), servers=servers)
    strategy.start(start_params())
    counters = {"version": 5, "filled": 0, "dropped": 1, "blocked": 0, "synchronisations": 0}
    sequencer = counters | {"histogram": np.array([3, 2])}
    whole = np.arange(N, dtype=np.float64)
    compressor = TopK(0.1)
    compressor.start(N, np.dtype(np.float64))
    states = [
        {"compressor": compressor.state_dict() | {"residual": factor * whole}}
        for factor in (1.0, 10.0)
    ]
    cuts = (slice(0, 11), slice(11, N))
    states += [{"optimizer": {"steps": 5, "velocity": whole[cut] + 0.5}} for cut in cuts]
    saved = [
        {"params": start_params(), "strategy": state | {"sequencer": sequencer}} for state in states
    ]
    mine = strategy.reshard(saved, comm.rank, comm.size)
    strategy.load_state_dict(mine["strategy"])
    own = strategy.state_dict()
    residual = own["compressor"]["residual"] if strategy.works else np.zeros(N)
    comm.allreduce(residual, "sum")
    assert np.allclose(residual, 11 * whole)
    velocity = np.zeros(N)
    if "optimizer" in own:
        part = strategy._slices[comm.rank - strategy.servers.start]
        velocity[part] = own["optimizer"]["velocity"]
    comm.allreduce(velocity, "sum")
    assert np.array_equal(velocity, whole + 0.5)
    assert strategy.sequencer.version == 5
    strategy.finish(start_params())


@pytest.mark.mpi(min_size=3)
def test_a_dropped_gradient_leaves_the_residual_as_it_was(comm, world):
    strategy = ParameterServer(comm, SGD(0.1), 1, TopK(0.1), policy="drop")
    params, gradient = start_params(), gradient_of(0, start_params(), 0)
    strategy.start(params)
    next(strategy.phase(params, range(100), last=True), None)  # a server returns at the end
    if comm.rank == 0:
        world.recv(source=1)
        for _ in range(3):
            strategy.step(params, gradient)
        world.send(None, 1)
    elif comm.rank == 1:
        world.send(None, 0)
        world.recv(source=0)
        strategy.step(params, gradient)  # three versions late
        assert not strategy.compressors[0].residual.any()
        assert not np.array_equal(params, start_params())  # it has still pulled
        strategy.step(params, gradient)
        assert strategy.compressors[0].residual.any()
    if strategy.works:
        strategy.end_phase(params)
    metrics = strategy.metrics(params)
    assert metrics["dropped"] == 1
    assert metrics["staleness"] == {"0": 4}
