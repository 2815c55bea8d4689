"""`Averager` with the real JAX, Flax and Equinox; `make test-jax` runs this on several ranks."""

import gc
import os
import subprocess
import sys
import threading
from collections import defaultdict
from contextlib import closing
from functools import partial

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, serialization
from flax.core import freeze
from lone_checkpoints import mappings_of, restored, save_as_ranks
from mpi4py import MPI

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.averaging.arrays.pytree import structure_of
from paropt_hpc.averaging.call_times import CALLBACK_THREAD
from paropt_hpc.averaging.jax import callback
from paropt_hpc.checkpointing.pytree import tree_of
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import ConfigError

pytestmark = pytest.mark.mpi(min_size=2)

WORLD, RANK, SIZE = MPI.COMM_WORLD, MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size
METHODS = [{}, {"density": 0.1}, {"bits": 4}, {"bits": 1}]
METHODS += [{"method": "quantized", "hierarchical": False}]
METHODS += [{"topology": "ring", "bits": 4, "overlap": True}]
every_method = pytest.mark.parametrize("options", METHODS, ids=str)


@jax.tree_util.register_pytree_node_class
class Labeled(list):
    def __init__(self, items, label=""):
        super().__init__(items)
        self.label = label

    def tree_flatten(self):
        return list(self), self.label

    @classmethod
    def tree_unflatten(cls, label, items):
        return cls(items, label)


def drawn(step):
    x = np.random.default_rng([RANK, step]).standard_normal((600, 64), np.float32)
    tree = {"w": x, "half": x[0].astype(jnp.bfloat16), "z": x[1].view("c8"), "frozen": None}
    return jax.device_put(tree)


def bits(tree):
    found, definition = jax.tree.flatten(tree)
    assert all(isinstance(one, jax.Array) for one in found)
    return definition, [(one.shape, one.dtype, one.tobytes()) for one in found]


def assert_is_mean(mean, own):
    def compare(found, one):
        np.testing.assert_allclose(found, WORLD.allreduce(np.array(one)) / SIZE, atol=1e-6)

    jax.tree.map(compare, mean, own)


def test_registered_trees_keep_their_types():
    def tree(x, label):
        x = jnp.asarray(np.full(3, x, "f4"))
        boxed = linen.Partitioned(x, ("data",))
        return freeze({"b": {"kernel": boxed}, "a": x}), Labeled([x, None], label)

    average = Averager(WORLD)
    for label in "first", "second":
        result = average(tree(2 * RANK, label))
        assert bits(result) == bits(tree(SIZE - 1, label))
        assert list(result[0]) == ["b", "a"]
    with pytest.raises(ConfigError, match="expected a Labeled"):
        average((result[0], Labeled([])))


def test_flax_nnx():
    try:
        from flax import nnx
    except ImportError as error:  # NNX uses private names of JAX, and so may lag behind its newest
        if not str(error.name).startswith("jax._src"):
            raise
        pytest.skip("expected: this Flax cannot import NNX with this JAX")
    model, average = nnx.Sequential(nnx.Linear(3, 3, rngs=nnx.Rngs(0)), nnx.tanh), Averager(WORLD)

    @nnx.jit
    def step(model, x):
        own = nnx.grad(lambda model: model(x).sum())(model)
        return average(own), own

    mean, own = step(model, np.full(3, RANK, "f4"))
    assert_is_mean(mean, own)
    assert bits(average(own)) == bits(mean)
    assert isinstance(Averager(WORLD, topology="ring")(model.layers[0]), nnx.Linear)


def test_equinox():
    model = eqx.nn.MLP(3, 3, 3, 1, key=jax.random.key(0))
    average = Averager(WORLD, like=eqx.filter(model, eqx.is_array))

    @eqx.filter_jit
    def step(model, x):
        own = eqx.filter_grad(lambda model: model(x).sum())(model)
        return average(own), own

    mean, own = step(model, np.full(3, RANK, "f4"))
    assert_is_mean(mean, own)
    assert bits(average(own)) == bits(mean)
    with pytest.raises(ConfigError, match=r"activation .* equinox.filter"):
        average(model)


@every_method
def test_jit_gives_the_bits_of_plain_calls_and_flax_restores_the_state(options):
    def step(average, tree, samples, factor):
        mean = average(tree, samples=None if "topology" in options else samples)
        average.note_clipping(factor)
        return mean

    plain, traced = Averager(WORLD, **options), Averager(WORLD, **options)
    compiled = jax.jit(partial(step, traced))
    for number, factor in enumerate([1.0, 1.0, 1.0, 0.01]):
        # Rank 0 compiles again on its own.
        arguments = drawn(number), 1.0 if number and not RANK else 1 + RANK, factor
        found, expected = compiled(*arguments), step(plain, *arguments)
        assert bits(found) == bits(expected)
    new = Averager(WORLD, **options, like=jax.eval_shape(lambda: drawn(0)))
    saved = serialization.to_bytes(traced.state_dict())
    new.load_state_dict(serialization.from_bytes(new.state_dict(), saved))
    assert bits(new(x := drawn(9))) == bits(plain(x))
    assert bits(jax.jit(traced.finish)(x)) == bits(plain.finish(x)) == bits(new.finish(x))


def test_scan_takes_a_step_in_each_iteration():
    average, own = Averager(WORLD), np.arange(3.0, dtype="f4") * RANK
    assert_is_mean(jax.lax.scan(lambda _, x: (None, average(x)), None, own)[1], own)
    assert average.state_dict()["calls"] == 3


ON_ONE_CORE = """
import os
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
import jax, numpy as np
from paropt_hpc import Averager, Checkpointer
from paropt_hpc.comm import SerialCommunicator

average, mesh = Averager(SerialCommunicator()), jax.sharding.Mesh(jax.devices(), "i")
x = jax.device_put(np.eye(600, dtype="f4"), jax.NamedSharding(mesh, jax.P("i")))
step = jax.jit(lambda x: average(x @ x))
assert np.array_equal(step(step(x)), x) and average.state_dict()["calls"] == 2
"""


@pytest.mark.parametrize("devices", ["1", "2"])
def test_large_arrays_do_not_deadlock_on_one_core(devices):
    if RANK == 0:
        variables = os.environ | {"JAX_NUM_CPU_DEVICES": devices, "JAX_PLATFORMS": "cpu"}
        command = [sys.executable, "-c", ON_ONE_CORE]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0 if devices == "1" else "over 2 devices" in done.stderr


def test_none_on_some_ranks():
    given, expected = [None if RANK else jnp.full(2, float(SIZE))], bits([jnp.ones(2)])
    assert bits(Averager(WORLD)(given)) == expected
    compiled = jax.jit(Averager(WORLD, like=[jnp.ones(2)]))
    assert bits(compiled(given)) == bits(compiled(given)) == expected


def test_refuses_transformations_by_name():
    average, x = Averager(WORLD), jnp.ones(1)
    mesh, each = jax.sharding.Mesh(jax.devices()[:1], "i"), jax.P("i")
    shard_map = partial(jax.shard_map, mesh=mesh, in_specs=each, out_specs=each)
    named = {"grad": jax.jacrev, "jvp": jax.jacfwd, "vmap": jax.vmap, "pmap": jax.pmap}
    for name, transform in (named | {"shard_map": shard_map}).items():
        for function in average, jax.jit(average):
            with pytest.raises(ConfigError, match=f"jax.{name}"):
                transform(function)(x)
    with pytest.raises(ConfigError, match="out="):
        jax.jit(lambda x: average(x, out=x))(x)
    assert average(x) == 1


def test_an_averager_cannot_be_made_while_tracing():
    with pytest.raises(ConfigError, match="make the Averager outside of jit"):
        jax.jit(lambda x: Averager(WORLD, like=x)(x))(jnp.ones(3))


def test_keys_that_jax_cannot_sort():
    tree = defaultdict(list, {1: jnp.full(1, 2.0 * RANK), "a": jnp.ones(1)})
    assert Averager(WORLD)(tree)[1] == SIZE - 1


def test_a_registered_tuple_with_its_own_constructor():
    class Pair(tuple):
        def __new__(cls, first, second):
            return super().__new__(cls, (first, second))

    jax.tree_util.register_pytree_node(Pair, lambda one: (tuple(one), None), lambda _, x: Pair(*x))
    mean = Averager(WORLD)(Pair(jnp.full(1, 2.0 * RANK), jnp.ones(1)))
    assert (type(mean), mean[0]) == (Pair, SIZE - 1)


def test_a_mean_that_jit_has_no_place_for_is_not_dropped():
    with Communicator(WORLD) as comm:
        given = [jnp.ones(2), None][:: (-1) ** RANK]
        with pytest.raises(jax.errors.JaxRuntimeError, match="like="):
            jax.block_until_ready(jax.jit(Averager(comm))(given))


def test_a_compiled_call_cannot_change_the_tree():
    average, x = Averager(MPI.COMM_SELF), jnp.ones(3)
    first, second = (jax.jit(average).lower({key: x}).compile() for key in "ab")
    assert first({"a": x})["a"].tolist() == [1, 1, 1]
    with pytest.raises(Exception, match="ConfigError"):
        jax.block_until_ready(second({"b": x}))


@pytest.mark.parametrize("constant", [2.0, [np.ones(3), np.ones(2)]])
def test_constants_inside_jit_get_a_warning(caplog, constant):
    average = Averager(MPI.COMM_WORLD)
    average(constant)
    jax.grad(lambda x: (average(constant), x)[1])(1.0)  # runs in every call
    assert not caplog.messages
    jax.jit(lambda: average(constant))()
    assert ["only while JAX traces" in one for one in caplog.messages] == [True]


def test_the_report_counts_the_calls_of_a_compiled_function():
    average = Averager(MPI.COMM_WORLD)
    step = jax.jit(lambda x: average(2 * x))
    for _ in range(5):
        step(jnp.ones(3))
    assert average.report().steps == 4


@pytest.mark.medium
@pytest.mark.parametrize("options", METHODS[1::3], ids=str)
def test_a_checkpointer_resumes_a_compiled_loop(options, tmp_path):
    def train(folder, steps):
        @jax.jit
        def step(model, key, rate):
            key, own = jax.random.split(key)
            moved = jax.tree.map(
                lambda x: x + rate * jax.random.normal(own, x.shape, x.dtype), model
            )
            return average(moved), key, 0.9 * rate

        average = Averager(WORLD, **options)
        checkpointer = Checkpointer(WORLD.bcast(tmp_path) / folder, average)
        model = eqx.nn.Linear(80, 80, dtype=jnp.bfloat16, key=jax.random.key(0))
        state = checkpointer.restore((model, jax.random.key(RANK), jnp.asarray(0.1)))
        for _ in range(steps):
            checkpointer.step(state := step(*state))
        checkpointer.save()
        checkpointer.close()
        return np.asarray(state[0].weight).tobytes()

    train("stopped", 3)
    assert train("stopped", 3) == train("whole", 6)


@pytest.mark.parametrize("redistributes", [False, True])
def test_functions_in_a_tree_stay_as_given(tmp_path, redistributes):
    def model(seed):
        return eqx.nn.MLP(3, 2, 4, 1, jax.nn.gelu, lambda x: x, key=jax.random.key(seed))

    folder, start = WORLD.bcast(tmp_path), model(0)
    comm = MPI.COMM_SELF if redistributes else WORLD
    if RANK == 0 or not redistributes:
        with closing(Checkpointer(folder, Averager(comm))) as checkpointer:
            checkpointer.restore((start, None))
            checkpointer.save((model(1), model(2)))
    WORLD.Barrier()
    with closing(Checkpointer(folder)) as checkpointer:
        found, best = checkpointer.restore((start, None), redistribute=lambda saved: saved[0])
        with pytest.raises(ConfigError, match="pass its state_dict"):
            checkpointer.save(
                Logged(start, [type("Module", (), {"state_dict": 0, "__call__": 0})()])
            )
    assert found.final_activation is start.final_activation
    assert eqx.tree_equal(found.layers, model(1).layers, typematch=True)
    if not redistributes:
        assert eqx.tree_equal(best(jnp.ones(3)), model(2)(jnp.ones(3)))


def test_functions_beside_arrays_of_jax_stay_as_given_in_plain_containers(tmp_path):
    functions = [jax.nn.relu, jnp.tanh, jax.jit(jnp.sin), partial(jax.nn.gelu), lambda x: x]
    with closing(Checkpointer(WORLD.bcast(tmp_path))) as checkpointer:
        checkpointer.save({"w": jnp.ones(2), "layers": functions})
        found = checkpointer.restore({"w": jnp.zeros(2), "layers": functions})
        assert found["w"].tolist() == [1, 1]
        assert [*map(id, found["layers"])] == [*map(id, functions)]
        with_a_state = np.random.default_rng().normal, type("Net", (), {"__call__": 0})()
        for state in [np.ones(2), jnp.tanh], *([jnp.ones(2), one] for one in with_a_state):
            with pytest.raises(ConfigError, match=r"state\[1\] must be an array"):
                checkpointer.save(state)


class Logged(eqx.Module):
    model: eqx.Module
    losses: list


def test_a_checkpointer_fills_in_what_a_loop_has_added(tmp_path):
    def model(seed):
        layers = [eqx.nn.Linear(n, 3, key=jax.random.key(seed)) for n in (2, 3)]
        return eqx.nn.Sequential(layers)

    key = jax.random.key(RANK, impl="rbg")
    start = {"run": Logged(model(0), []), "best": None, "key": None, "rate": None}
    end = {"run": Logged(model(1), [jnp.ones(())]), "best": model(2), "rate": jnp.asarray(0.1)}
    checkpointer = Checkpointer(WORLD.bcast(tmp_path))
    checkpointer.restore(start)
    checkpointer.save(end | {"key": key})
    checkpointer.close()
    found = checkpointer.restore(start)
    assert found.pop("key") == key
    assert eqx.tree_equal(found, end, typematch=True)
    weight = checkpointer.restore(None)["best"]["layers"][1]["weight"]
    assert eqx.tree_equal(weight, model(2).layers[1].weight, typematch=True)
    names = [leaf.name for leaf in tree_of(end).leaves()]
    assert sorted(names) == sorted(structure_of(end, "state").paths), "those of version 1"


@pytest.mark.parametrize("dtypes", [["f8"], ["f8", "f4"], ["f8", "c16"]], ids=str)
@pytest.mark.parametrize("wrap", [partial, jax.jit], ids=["eager", "jit"])
def test_results_keep_64_bits_outside_of_enable_x64(dtypes, wrap):
    with jax.enable_x64(True):
        given = [jax.device_put(np.full(100, 1 + 2.0**-40, dtype)) for dtype in dtypes]
    for mean, one in zip(wrap(Averager(WORLD))(given), given, strict=True):
        assert mean.dtype == one.dtype
        np.testing.assert_array_equal(np.asarray(mean), np.asarray(one), strict=True)


def test_long_callbacks_leave_the_threads_of_xla_and_keep_a_loss_exact(monkeypatch):
    def step(*vectors):
        callers.add(threading.current_thread())
        inner(*vectors)

    monkeypatch.setattr(callback, "_may_start_team", lambda _: True)
    callers = set()
    with Communicator(WORLD, node_size=1) as comm:
        average = Averager(comm, method="topk")
        inner, average._method.step = average._method.step, step
        compiled = jax.jit(lambda x, loss: average([x @ x, loss]))
        for call in compiled, average, compiled, compiled, compiled:
            given = jax.device_put([np.eye(200, dtype="f4"), np.float32(2 * RANK)])
            assert (call(given) if call is average else call(*given))[1] == SIZE - 1
        jax.effects_barrier()
        assert not average._engine.recorder.is_in_background()
    assert [one.name for one in callers - {threading.main_thread()}] in ([], [CALLBACK_THREAD])


def test_no_redistributed_array_adopts_a_mapping(tmp_path):
    save_as_ranks(tmp_path, [jax.numpy.arange(50_000.0)] * 2)
    found = restored(tmp_path, [jax.numpy.zeros(1)], lambda saved: [*saved, jax.random.key(0)])
    jax.block_until_ready(found)
    gc.collect()  # JAX releases its references to Python's objects late
    assert mappings_of(tmp_path) == 0
    assert np.array_equal(found[:2], [np.arange(50_000)] * 2)


def test_cg_solves_a_complex_system_but_is_not_differentiated():
    comm = MPI.COMM_WORLD
    average = Averager(comm)
    diagonal = jax.numpy.linspace(1, 5 + comm.rank, 50)

    def solve(right):
        return jax.scipy.sparse.linalg.cg(lambda v: average(diagonal * v), 1j * right)[0]

    ones = jax.numpy.ones(50)
    np.testing.assert_allclose(average(diagonal * jax.jit(solve)(ones)), 1j * ones, atol=1e-3)
    with pytest.raises(ConfigError, match=r"under jax\.grad"):
        jax.jit(jax.grad(lambda right: solve(right).imag.sum()))(ones)


def test_a_count_travels_beside_traced_arrays():
    comm = MPI.COMM_WORLD
    average = Averager(comm)
    _, count = jax.jit(lambda x: average([x, len(x) + comm.rank]))(jax.numpy.ones(5))
    assert count == 5 + (comm.size - 1) / 2


@pytest.mark.parametrize("spread", [0, 5])
def test_gossip_tracks_and_falls_back_inside_jit(spread):
    rng = np.random.default_rng(RANK)
    optima = rng.standard_normal((10, 5000), "f4") + spread * (2 * RANK + 1 - SIZE)

    def walk(compiled):
        gossip, x = Averager(comm, method="gossip"), jnp.zeros(5000)
        step = compiled(lambda x, best: gossip(x - gossip.gradients(x - best, at=x) / 4))
        for optimum in optima:
            x = step(x, optimum)
        return np.asarray(x).tobytes(), "fell back" in gossip.report().reason

    with Communicator(WORLD, node_size=1) as comm:
        found = walk(jax.jit)
        assert found == walk(lambda step: step)
    assert found[1] == bool(spread)
