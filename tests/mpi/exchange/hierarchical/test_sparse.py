"""Hierarchical Top-k."""

from copy import deepcopy

import numpy as np
import placed_ranks
import pytest
from mpi4py import MPI

from paropt_hpc.compress import TopK
from paropt_hpc.errors import CollectiveTimeout, ConfigError, RankFailed
from paropt_hpc.exchange.reduce_scatter import ranges_of
from paropt_hpc.exchange.topk.sender import link_bits
from paropt_hpc.exchange.topk.sparse_exchange import SparseConfig
from paropt_hpc.train import AllReduce, Averager, Config, LocalSGD, train

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.ranks(3, gate=(4,)), pytest.mark.sanitized]

N = 9001
LAYOUTS = {
    "pairs": lambda rank: rank // 2,
    "round-robin": lambda rank: rank % 2,
    "unequal": lambda rank: int(rank > 0),
    "single": lambda rank: 0,
    "apart": lambda rank: rank,
}


def on_nodes(layout, **options):
    return placed_ranks.placed(MPI.COMM_WORLD, LAYOUTS[layout](MPI.COMM_WORLD.rank), **options)


@pytest.fixture(scope="module")
def comms():
    made = {layout: on_nodes(layout, check=layout == "round-robin") for layout in LAYOUTS}
    yield (made := made | {"reference": on_nodes("pairs", backend="reference")})
    for comm in made.values():
        comm.free()


FURTHER = [pytest.param(one, marks=pytest.mark.medium) for one in ("round-robin", "reference")]


@pytest.fixture(scope="module", params=["pairs", "unequal", *FURTHER])
def nodes(request, comms):
    return comms[request.param]


def started(comm, state=None, *, by_nodes=True, scheme="auto", dtype="f4", n=N, **options):
    config = SparseConfig(scheme=scheme, hierarchical=by_nodes)
    exchange = config.build(comm, TopK(**{"density": 0.05} | options))
    exchange.start(n, np.dtype(dtype))
    if state:
        exchange.load_state_dict(state)
    return exchange


def gradient_of(rank, step, dtype="f4"):
    """Ties, then noise, then all large entries at either end."""
    gradient = np.random.default_rng([rank, step]).standard_normal(N).astype(dtype)
    gradient[{3: slice(-700, None), 4: slice(700)}.get(step, slice(0))] *= 100
    return gradient if step > 1 else step * gradient.round()


def mean_of(exchange, gradient):
    exchange.finish(gradient)
    return gradient


def means(exchange, steps, dtype="f4"):
    gradients = (gradient_of(exchange.comm.rank, step, dtype) for step in steps)
    return np.array([mean_of(exchange, gradient) for gradient in gradients])


def total(size, steps):
    return sum(gradient_of(rank, step, "f8") for rank in range(size) for step in steps) / size


@pytest.mark.parametrize(
    "options",
    [{}, {"dtype": "f8", "warmup_steps": 4, "overshoot": 1.5}, {"values": "int8"}],
    ids=str,
)
def test_it_is_the_bounded_scheme_and_resumes(world, nodes, options):
    dtype, named = options.get("dtype", "f4"), {"values": "bfloat16"} | options
    ours = started(nodes, **options)
    first = means(ours, range(3), dtype)
    state = deepcopy(ours.state_dict())
    later = means(ours, range(3, 6), dtype)
    expected = means(started(nodes, scheme="bounded", **named), range(6), dtype)
    assert np.vstack([first, later]).tobytes() == world.bcast(expected.tobytes())
    assert world.allreduce(state["share"]["residual"].size) == nodes.shape.nodes * N
    assert means(started(nodes, state, **options), range(3, 6), dtype).tobytes() == later.tobytes()


@pytest.mark.parametrize(("layout", "n"), [("single", N), ("pairs", 100)])
def test_one_node_and_a_short_vector_give_the_exact_mean(comms, layout, n):
    comm = comms[layout]
    found = mean_of(started(comm, dtype="f8", n=n), gradient_of(comm.rank, 2, "f8")[:n])
    np.testing.assert_allclose(found, total(comm.size, [2])[:n], atol=1e-14)


def delivered(exchange, steps=4):
    """Return the sum of the means of zeros; each step leaves only its rounding errors."""
    return sum(mean_of(exchange, np.zeros(N)) for _ in range(steps))


@pytest.mark.medium
@pytest.mark.parametrize("after", LAYOUTS)
@pytest.mark.parametrize("before", ["pairs", "unequal", "apart"])
def test_another_layout_loses_no_residual(world, comms, before, after):
    first = started(comms[before], dtype="f8")
    owed = total(world.size, [2, 3]) - means(first, [2, 3], "f8").sum(0)
    state = first.state_dict()
    for _ in range(2):  # also if it is saved again before a step
        moved = started(comms[after], state, dtype="f8", density=1)
        state = moved.state_dict()
    np.testing.assert_allclose(delivered(moved), owed, atol=1e-7)


def state_of_0_16(comm, **vectors):
    """Return this rank's part of a node's vectors, as the plain Top-k by nodes has stored it."""
    own = ranges_of(N, len(comm.node_ranks))[comm.node_rank]
    share = {name: one[own] for name, one in vectors.items()}
    share |= {"start": own.start, "entries": N, "layout": 7, "bounds": np.array([0, 9, N])}
    return {"compressor": {"draws": 0, "steps": 5}, "share": share}


def test_it_delivers_the_residual_of_the_former_scheme(nodes):
    residual = gradient_of(0, 2, "f8")
    exchange = started(nodes, state_of_0_16(nodes, residual=residual), dtype="f8", density=1)
    expected = residual * nodes.shape.nodes / nodes.size
    np.testing.assert_allclose(delivered(exchange), expected, atol=1e-7)


def test_the_velocity_of_the_former_scheme_goes_on_by_ranks(nodes):
    residual, velocity = gradient_of(0, 2, "f8"), gradient_of(1, 2, "f8")
    state = state_of_0_16(nodes, residual=residual, velocity=velocity)
    exchange = started(nodes, state, by_nodes=False, dtype="f8", density=1, momentum=0.5)
    expected = (residual + 0.5 * velocity) * nodes.shape.nodes / nodes.size
    np.testing.assert_allclose(delivered(exchange, 1), expected, atol=1e-12)


@pytest.mark.parametrize("kind", [AllReduce, LocalSGD])
def test_fewer_ranks_lose_no_residual(world, nodes, kind):
    exchange = started(nodes, dtype="f8")
    owed = total(nodes.size, [2, 3]) - means(exchange, [2, 3], "f8").sum(0)
    states = world.allgather({"strategy": {"exchange": exchange.state_dict()}})
    dealt = [kind(nodes, None).reshard(states, rank, 2)["strategy"]["exchange"] for rank in (0, 1)]
    found = np.mean([state["compressor"]["residual"] for state in dealt], axis=0)
    np.testing.assert_allclose(found, owed, atol=1e-12)


@pytest.mark.parametrize("layouts", [("apart", "pairs"), ("pairs", "apart"), ("pairs", "single")])
def test_local_sgd_loses_no_change_on_another_layout(world, comms, layouts):
    params, state = np.zeros(N), None
    for layout, density, step in zip(layouts, (0.05, 1), (2, 3), strict=True):
        strategy = LocalSGD(comms[layout], None, started(comms[layout], density=density), period=1)
        strategy.start(np.zeros(N))
        if state:
            strategy.load_state_dict(state)
        params += gradient_of(world.rank, step, "f8")
        strategy.step(params, np.zeros(N))
        state = strategy.state_dict()
    for _ in range(6):  # each delivers 8 more bits
        strategy.step(params, np.zeros(N))
    np.testing.assert_allclose(params, total(world.size, [2, 3]), atol=1e-12)


@pytest.mark.parametrize("after", ["round-robin", "single"])
@pytest.mark.parametrize("before", [False, True])
def test_an_averager_delivers_the_residual_of_any_state(world, comms, before, after):
    first = Averager(comms["pairs"], density=0.25, hierarchical=before)
    found = np.hstack(first(np.array_split(gradient_of(world.rank, 2, "f8"), 2)))
    second = Averager(comms[after], density=0.25, hierarchical=True)
    second.load_state_dict(first.state_dict())
    for _ in range(32):  # each pass over the entries delivers 8 more bits
        found += np.hstack(second(np.array_split(np.zeros(N), 2)))
    np.testing.assert_allclose(found, total(world.size, [2]), atol=1e-14)


def test_an_averager_sends_k_entries_per_node_and_forgets_nans(nodes):
    average = Averager(nodes, density=0.01, hierarchical=True)
    assert np.isnan(average(np.full(N, np.nan if nodes.rank == 1 else 0, "f4"))).any()
    found = average(gradient_of(nodes.rank, 2))
    assert np.isfinite(found).all()
    assert 91 <= np.count_nonzero(found) <= 91 * nodes.shape.nodes


def test_a_nan_reaches_all_ranks_or_skips_the_step(nodes):
    exchange, gradient = started(nodes), gradient_of(nodes.rank, 2)
    gradient[-1] = np.nan if nodes.rank == 1 else 0
    assert not exchange.finish(gradient.copy(), check=True)
    assert np.array_equal(means(exchange, [2]), means(started(nodes), [2]))
    assert np.isnan(mean_of(exchange, gradient)[-1])


def test_other_compressors_are_refused():
    values = {"compress": {"method": "randomk"}, "exchange": {"hierarchical": True}}
    with pytest.raises(ValueError, match="hierarchical needs"):
        Config.model_validate(values)


@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"scheme": "reselect"}], ids=str)
def test_momentum_and_other_schemes_are_refused(nodes, options):
    with pytest.raises(ConfigError, match=f"'bounded', which excludes {next(iter(options))}="):
        started(nodes, **options)


@pytest.mark.medium
@pytest.mark.parametrize("kind", [CollectiveTimeout, RankFailed])
def test_all_ranks_name_the_one_that_is_missing(world, kind, report_faults):
    comm, faults = on_nodes("pairs"), []
    means(exchange := started(comm), [2])
    comm.timeout = 1 if kind is CollectiveTimeout else 60
    world.Barrier()
    if comm.rank != 1:
        with pytest.raises((CollectiveTimeout, RankFailed)) as caught:
            means(exchange, [3])
        if caught.type is not kind or "rank 1 " not in str(caught.value):
            faults.append(repr(caught.value))
    elif kind is RankFailed:
        comm.interrupt("its disk is full")
    report_faults(faults)
    comm.abandon()


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:the communication time")
@pytest.mark.parametrize("strategy", ["allreduce", "localsgd"])
def test_a_training_reports_the_bytes_of_the_links_and_resumes_anywhere(comms, folder, strategy):
    def run(ranks, epochs, name="resumed", hierarchical=True):
        in_step = strategy == "allreduce"
        steps = {"epochs": epochs, "batch": 128, "accumulate": 1 + in_step}
        values = {
            "model": {"hidden": [256]},
            "train": steps | {"lr": 0.05, "schedule": "constant"},
            "strategy": {"name": strategy} | ({} if in_step else {"period": 2}),
            "compress": {"method": "topk", "density": 0.1},
            "exchange": {"hierarchical": hierarchical, "clip_norm": 5.0},
            "run": {"dir": str(folder / name), "resume": name == "resumed" and epochs > 1},
        }
        return train(Config.model_validate(values), ranks)

    nodes = comms["pairs"]
    whole, _ = run(nodes, 2, "whole"), run(nodes, 1)
    assert run(nodes, 2).final_loss == whole.final_loss
    per_node = whole.parameters * link_bits(0.1, 16, [2] * nodes.shape.nodes)[1] / 8
    sent = whole.steps / 2 * nodes.shape.nodes * per_node
    assert whole.bytes_sent_per_rank * nodes.size == pytest.approx(sent, rel=0.15)
    assert run(comms["single"], 3).final_loss < whole.final_loss
    run(nodes, 4, hierarchical=None)
    longer = run(comms["round-robin"], 5)
    with nodes.split(int(nodes.rank == 0)) as fewer:
        if nodes.rank > 0:
            assert run(fewer, 7).final_loss < longer.final_loss
