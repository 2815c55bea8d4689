"""`Averager` and `Checkpointer` on JAX's GPU arrays, against NumPy's arrays and mpi4py."""

import functools
import os

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from mpi4py import MPI
from sharing import RANK

from paropt_hpc import Averager, Checkpointer

pytestmark = pytest.mark.usefixtures("slow_link")

PLATFORM = "gpu" if os.environ["GPU_TEST_DEVICE"] == "cuda" else "cpu"
FORMS = {"bias": (7, "f4"), "half": (5000, jnp.bfloat16), "matrix": ((300, 200), "f4")}
STEPS = 40


def bytes_of(tree):
    return [np.asarray(one).tobytes() for one in jax.tree.leaves(tree)]


def assert_on_device(tree):
    assert {one.device.platform for one in jax.tree.leaves(tree)} == {PLATFORM}


def drawn(step):
    random = np.random.default_rng([RANK, step])
    return {key: random.integers(-60, 60, form[0]).astype(form[1]) for key, form in FORMS.items()}


@pytest.mark.parametrize("options", [{}, {"method": "quantized"}, {"bits": 8}], ids=str)
@pytest.mark.parametrize("way", ["eager", "jit"])
def test_the_means_have_the_bits_of_numpy(comm, options, way):
    control, average = Averager(comm, **options), Averager(comm, **options)
    expected = [control(drawn(step)) for step in range(4)]
    call = average if way == "eager" else jax.jit(lambda tree: average(tree), donate_argnums=0)
    found = jax.block_until_ready([call(jax.device_put(drawn(step))) for step in range(4)])
    jax.effects_barrier()
    assert_on_device(found)
    assert bytes_of(found) == bytes_of(expected)


def test_each_mean_of_a_compiled_loop_sees_the_last(world):
    average, values = Averager(world), np.random.default_rng(0).standard_normal(300_000, "f4")

    def step(x, _):
        return -0.9 * average((0.5 + RANK) * x), None  # the factors' mean is 1

    found = np.asarray(jax.jit(lambda x: jax.lax.scan(step, x, length=30)[0])(values))
    jax.effects_barrier()
    np.testing.assert_allclose(found / 0.9**30, values, atol=1e-4)


def batch(seed, rows=64):
    x, noise = np.random.default_rng(seed).standard_normal((2, rows, 64), "f4")
    return x, np.sin(x[:, :16]) + 0.3 * noise[:, :16]


def loss_of(params, x, y):
    return jnp.mean((jax.nn.gelu(x @ params["first"] + params["bias"]) @ params["last"] - y) ** 2)


def start():
    random, shapes = np.random.default_rng(0), {"bias": 256, "first": (64, 256), "last": (256, 16)}
    return jax.device_put({k: 0.08 * random.standard_normal(v, "f4") for k, v in shapes.items()})


gradient_of = jax.jit(jax.grad(loss_of))
descended = jax.jit(functools.partial(jax.tree.map, lambda x, gradient: x - 0.3 * gradient))


def stepping(average):
    return lambda params, *data: descended(params, average(gradient_of(params, *data)))


def train(step, params=None, steps=range(STEPS)):
    params = params or start()
    for number in steps:
        params = step(params, *batch(1 + 2 * number + RANK))
    jax.block_until_ready(params)
    jax.effects_barrier()
    return params


def held_out_loss(params):
    return float(jax.jit(loss_of)(params, *batch(0, 512)))


@functools.cache
def control():
    def mean(one):
        return jax.device_put(MPI.COMM_WORLD.allreduce(np.array(one)) / 2)

    loss = held_out_loss(train(stepping(functools.partial(jax.tree.map, mean))))
    assert loss < 0.7 * held_out_loss(start())
    return loss


def assert_learned(world, params, tolerance):
    expected, everywhere = control(), world.allgather(bytes_of(params))
    assert everywhere[0] == everywhere[1], "the ranks differ"
    assert_on_device(params)
    assert held_out_loss(params) == pytest.approx(expected, rel=tolerance)


@pytest.mark.parametrize(("method", "tolerance"), [(None, 1e-3), ("topk", 0.08)])
def test_a_training(world, method, tolerance):
    assert_learned(world, train(stepping(Averager(world, method=method))), tolerance)


def test_a_training_inside_jit(world):
    step = jax.jit(stepping(Averager(world, method="quantized")), donate_argnums=0)
    assert_learned(world, train(step), 0.05)


def test_gossip(world):
    average = Averager(world, method="gossip")

    def step(params, *data):
        return average(descended(params, average.gradients(gradient_of(params, *data), at=params)))

    assert_learned(world, average.finish(train(step)), 0.1)


def test_a_training_resumes_on_the_device_to_the_same_bits(world, folder):
    def run(name, last):
        checkpointer = Checkpointer(folder / name, average := Averager(world, method="topk"))
        params, other = checkpointer.restore((start(), jax.device_put(drawn(last))))
        assert_on_device((params, other))
        for number in range(checkpointer.steps, last):
            checkpointer.step((params := train(stepping(average), params, [number]), other))
        checkpointer.save()
        checkpointer.close()
        return bytes_of(params), bytes_of(other)

    (whole, _), (_, saved), resumed = run("whole", 12), run("parts", 8), run("parts", 12)
    assert resumed == (whole, saved)
