"""`bits`, `density` and `topology` without a `method` treat the arrays as the methods do."""

from contextlib import closing

import numpy as np
import pytest
from mpi4py import MPI
from placed_ranks import placed

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.averaging.state import flattened
from paropt_hpc.exchange.quantized.reducer import QuantizedReducer

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3,))]

WORLD = MPI.COMM_WORLD
SIZES = 6001, 60, 131, 200
SCALES = 1, 1e-4, 1, 1
LAYOUTS = sorted({tuple(range(WORLD.size)), (0, *[1] * (WORLD.size - 1))})
TOP_K = {"density": 0.1, "hierarchical": True}
MEANS = [{"bits": 4}, {"bits": 2}, TOP_K, TOP_K | {"bits": 2, "warmup_steps": 0}]


@pytest.fixture(scope="module", params=LAYOUTS, ids=str)
def comm(request):
    with placed(WORLD, request.param[WORLD.rank]) as made:
        yield made


def gradients(step, rank=WORLD.rank):
    rng = np.random.default_rng([step, rank])
    return [k * rng.standard_normal(n, np.float32) for n, k in zip(SIZES, SCALES, strict=True)]


def exact(step):
    return np.mean([np.hstack(gradients(step, rank)) for rank in range(WORLD.size)], axis=0)


def relative(vector):
    return vector / np.repeat(SCALES, SIZES)


@pytest.mark.parametrize("options", MEANS, ids=str)
def test_a_small_array_learns_and_a_loss_is_exact(comm, options, caplog):
    average, weights = Averager(comm, **options), [np.ones(n, "f4") for n in SIZES]
    for step in range(100):
        arrays = zip(weights, SCALES, gradients(step), strict=True)
        *means, loss = average([*(k * w + 0.3 * x for w, k, x in arrays), 0.01 * WORLD.rank])
        assert loss == pytest.approx(0.005 * (WORLD.size - 1), rel=1e-12)
        for one, scale, mean in zip(weights, SCALES, means, strict=True):
            one -= 0.04 * mean / scale
    assert max(one.std() + abs(one.mean()) for one in weights) < 0.12
    assert not caplog.text


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("quantized", {"bits": 4}),
        ("quantized", {"bits": 2}),
        ("topk", MEANS[-1]),
    ],
    ids=str,
)
def test_they_give_the_results_of_the_method_with_these_options(comm, method, options):
    options = options | {"hierarchical": True}
    bare, named = Averager(comm, **options), Averager(comm, method=method, **options)
    for step in range(4):
        np.testing.assert_equal(bare(gradients(step)), named(gradients(step)))


@pytest.mark.parametrize("options", MEANS, ids=str)
def test_a_state_resumes_bitwise_and_has_the_shapes_of_one_flat_array(comm, options):
    plain, resumed, flat = (Averager(comm, **options) for _ in range(3))
    for step in range(4):
        np.testing.assert_equal(resumed(gradients(step)), plain(gradients(step)))
        resumed.load_state_dict(resumed.state_dict())
    flat(np.hstack(gradients(0)))
    states = [flattened(one.state_dict()["state"]) for one in (plain, flat)]
    shapes = [{keys: np.shape(one) for keys, one in state.items()} for state in states]
    assert shapes[0] == shapes[1]
    assert ("scales", "mean_square") not in shapes[0]


def delivered(average):
    """Return what arrives while the gradients have nothing new."""
    return sum(np.hstack(average([0 * one for one in gradients(0)])) for _ in range(30))


def test_a_boosted_residual_arrives_on_fewer_ranks(comm, folder):
    average = Averager(comm, **TOP_K)
    owed = sum(exact(step) - np.hstack(average(gradients(step))) for step in range(3))
    with closing(Checkpointer(folder, average)) as checkpointer:
        checkpointer.save([0])
    if WORLD.rank == 0:
        with closing(Checkpointer(folder, alone := Averager(MPI.COMM_SELF, **TOP_K))) as reader:
            reader.restore([0])
        assert abs(relative(delivered(alone) - owed)).max() < 1e-5


@pytest.mark.parametrize("ranks", [WORLD.size, 1])
def test_the_residual_of_a_state_without_gaps_arrives(comm, folder, ranks):
    """Such are the states of version 1."""
    old = Averager(comm, bits=3)
    old._method.mean = QuantizedReducer(comm, 3, None, aligns=False)
    old(gradients(0))  # the first step keeps no error
    owed = sum(exact(step) - np.hstack(old(gradients(step))) for step in (1, 2))
    state = old.state_dict() | {"averager": 1}
    old.load_state_dict(state)
    with closing(Checkpointer(folder, old)) as checkpointer:
        checkpointer.save([0])
    if WORLD.rank < ranks:
        average = Averager(comm if ranks > 1 else MPI.COMM_SELF, bits=3)
        with closing(Checkpointer(folder, average)) as checkpointer:
            checkpointer.restore([0])
        first = np.hstack(average([0 * one for one in gradients(0)]))
        assert np.linalg.norm(first - owed) < 0.4 * np.linalg.norm(owed)


@pytest.mark.parametrize("small", [0, 1])
def test_a_small_array_learns_after_a_state_without_gaps(comm, small):
    def arrays(step):
        rng = np.random.default_rng([step, WORLD.rank])
        return [rng.normal(0, 1e-6 if i == small else 1, n) for i, n in enumerate((4900, 4900))]

    old, average = Averager(comm, bits=4), Averager(comm, bits=4)
    old._method.mean = QuantizedReducer(comm, 4, None, aligns=False)
    for step in range(5):
        old(arrays(step))
    average.load_state_dict(old.state_dict() | {"averager": 1})
    for step in range(5, 20):
        mean = WORLD.allreduce(arrays(step)[small]) / WORLD.size
        error = average(arrays(step))[small] - mean
    for at in slice(256), slice(-256, None):
        assert np.linalg.norm(error[at]) < 0.4 * np.linalg.norm(mean[at])
