"""The estimate of an exact sum's bytes, beside what the sum then sends."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from placed_ranks import counted, placed

from paropt_hpc.comm.core import message_sizes
from paropt_hpc.comm.core.fabric import Network
from paropt_hpc.comm.core.zero_skipping import ZeroSkipping
from paropt_hpc.comm.network.cost_model import Shape, SizeRange
from paropt_hpc.comm.zero_estimate import Sample, _packed_share, _steps, sample_of, sent_share

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, 3, gate=(4,))]


@pytest.fixture
def network(monkeypatch):
    monkeypatch.delenv("PAROPT_SKIP_ZEROS", raising=False)

    def assume(*, is_fabric):
        monkeypatch.setattr(
            message_sizes, "assumed_network", lambda: Network(is_fabric, "it is planted")
        )

    assume(is_fabric=False)
    return assume


def terms(rank, n):
    rng = np.random.default_rng(rank)
    noise, rows = rng.uniform(1, 2, n), np.repeat(rng.random(n // 64), 64)
    return {
        "dense": noise,
        "a tenth of zeros": noise * (rng.random(n) < 0.9),
        "negative zeros": -(noise * (rows < 0.01)).astype("f4"),
        "entries": noise * (rng.random(n) < 0.1),
        "few rows": noise * (rows < 0.01),
        "many rows": noise * (rows < 0.2),
        "one column": noise * (np.arange(n) % 16 == 0),
        "a dense layer, then rows": noise * ((np.arange(n) < n // 8) | (rows < 0.01)),
    }


def shares(world, comm, x):
    """Return the estimate, and the real bytes over those of a dense vector."""
    estimate = sent_share(comm, [sample_of(x, seed) for seed in range(3)])
    sent, dense = (
        world.allreduce(counted(partial(comm.allreduce, one))["sent"])
        for one in (x, np.full_like(x, 0.1))
    )
    return estimate, sent / dense


@pytest.mark.parametrize("is_fabric", [False, True])
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.mpi(min_size=3))])
@pytest.mark.parametrize("dtype", ["f4", "f8", "f2"])
def test_it_is_near_the_real_bytes(world, report_faults, network, is_fabric, per_node, dtype):
    network(is_fabric=is_fabric)
    faults = []
    with placed(world, world.rank // per_node) as comm:
        for name, x in terms(world.rank, 1 << 18).items():
            estimate, real = shares(world, comm, x.astype(dtype))
            is_near = estimate == 1 if real == 1 else 0.75 < estimate / real < 1.3
            faults += [f"{name}: {estimate:.3f}, but {real:.3f}"] * (not is_near)
    report_faults(faults)


@pytest.mark.parametrize("dtype", ["f4", "f2"])
def test_it_is_exact_if_all_lines_are_alike_and_each_rank_adds_words(world, network, dtype):
    x = np.zeros((world.size << 12, 16), np.uint32)  # so that no chunk begins inside a line
    x[:, world.rank % 4 : 8 : 4] = 0x3C003C00  # two words that the other ranks leave empty
    with placed(world, world.rank) as comm:
        estimate, real = shares(world, comm, x.view(dtype).ravel())
    assert real < 0.6
    assert estimate == pytest.approx(real, rel=0.01)


def test_each_vector_counts_by_its_bytes(world, network):
    vectors = np.ones(1 << 17, "f4"), np.zeros(3 << 17, "f4"), np.ones(100, "f4")
    with placed(world, world.rank) as comm:
        share = sent_share(comm, [sample_of(x, 0) for x in vectors])
    # An empty line still takes one of its 512 bits.
    assert share == pytest.approx(1 / 4 + 3 / 4 / 512, abs=5e-4)


def test_a_sample_has_one_line_of_each_part_in_the_dtype_of_the_sum():
    parts = np.random.default_rng(0).integers(2, size=(2048, 1, 16))
    sample = sample_of(np.repeat(parts, 3, axis=1).astype("f8").ravel(), 7, "f4")
    assert (sample.masks.shape, sample.nbytes, sample.itemsize) == ((32, 64, 2), 2048 * 3 * 64, 4)
    assert np.array_equal(np.unpackbits(sample.masks), parts.ravel())


def planned(ranks, nodes, algorithm="ring", between="ring", rule=ZeroSkipping.ZERO_WORDS):
    """Return a communicator that has this algorithm for 2 to 50 kB, and segments of up to 3 kB."""
    plan = [
        SizeRange(2000, "mpi", "mpi", "ring", 1),
        SizeRange(50_000, algorithm, "hierarchical_narrow", between, 3),
        SizeRange(10**9, "mpi", "mpi", "ring", 1),
    ]
    return SimpleNamespace(
        size=ranks,
        shape=Shape(ranks, nodes, ranks // nodes, 1, shares_memory=True),
        choice=SimpleNamespace(plan=plan),
        transport=SimpleNamespace(
            options=SimpleNamespace(segment_bytes=3000, duplex_bytes=2500),
            lane=SimpleNamespace(min_packed=400, skipping=rule),
        ),
    )


@pytest.mark.parametrize(
    ("comm", "itemsize", "expected"),
    [
        (planned(2, 2), 4, [(1 / 2, 3000, 1), (1 / 2, 3000, 2)]),
        (planned(3, 3), 4, [(1 / 3, 2500, 1), (1 / 3, 2500, 2), (2 / 3, 2500, 3)]),
        (planned(12, 3, "mpi"), 2, [(1 / 3, 1500, 1), (1 / 3, 1500, 1), (2 / 3, 1500, 3)]),
        (planned(12, 3, "mpi"), 4, []),
        (planned(4, 4, "recursive_doubling"), 4, [(1, 2500, 1), (1, 2500, 2)]),
        (
            planned(12, 4, "hierarchical", "halving_doubling"),
            8,
            [(1 / 2, 2500, 1), (1 / 2, 2500, 4), (1 / 4, 1500, 2), (1 / 4, 1500, 4)],
        ),
    ],
)
def test_the_messages_are_those_of_the_chosen_algorithm(comm, itemsize, expected):
    assert list(_steps(comm, Sample(None, 18_000, itemsize))) == expected


@pytest.mark.parametrize("rule", [ZeroSkipping.EMPTY_LINES, ZeroSkipping.ZERO_WORDS])
def test_each_segment_is_packed_if_the_rule_allows_it(rule):
    words = np.zeros((4, 64, 16), np.uint8)  # by segment and line
    words[0, :, :11] = 1
    words[1, :8, :6] = 1
    words[2, :, :10] = 1
    words[3, :9] = 1
    masks = np.packbits(words).reshape(32, 8, 2)

    def packed(lines, each):
        return (lines * (4 * each + 2) + 64 / 8 + 17) / 4096

    others = packed(64, 10) + packed(9, 16) if rule is ZeroSkipping.ZERO_WORDS else 2
    comm = planned(2, 2, rule=rule)
    share = _packed_share(comm, masks, 4 * 4096, 4096)
    assert share == pytest.approx((1 + packed(8, 6) + others) / 4)
    for segment, is_packed in (399, False), (400, True), (2560 << 10, True), (2561 << 10, False):
        assert (_packed_share(comm, masks, 4 * segment, segment) < 1) == is_packed


@pytest.mark.parametrize("n", [0, 100, 1000])
def test_a_short_vector_travels_whole(world, network, n):
    with placed(world, world.rank) as comm:
        assert sent_share(comm, [sample_of(np.zeros(n), 0)]) == 1


@pytest.mark.parametrize("reason", ["", "switched off", "no sample", "one node", "reference"])
def test_one_rank_that_skips_nothing_decides(world, network, monkeypatch, reason):
    is_odd_one = world.rank == 1
    if is_odd_one and reason == "switched off":
        monkeypatch.setenv("PAROPT_SKIP_ZEROS", "0")
    samples = [] if is_odd_one and reason == "no sample" else [sample_of(np.zeros(1 << 16), 0)]
    backend = "reference" if reason == "reference" else None
    with placed(world, 0 if reason == "one node" else world.rank, backend=backend) as comm:
        share = sent_share(comm, samples)
    assert share == 1 if reason else share < 0.01
