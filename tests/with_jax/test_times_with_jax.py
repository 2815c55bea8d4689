"""The times in the report of an `Averager`, for JAX's computations of known times."""

import jax
import jax.numpy as jnp
import pytest
from fake_clock import known_times
from mpi4py import MPI

from paropt_hpc import Averager
from paropt_hpc.averaging import call_times
from paropt_hpc.averaging.jax import jit

pytestmark = pytest.mark.mpi(min_size=2)

MILLISECONDS = [900, *4 * (10, 12, 26)]  # of computation; the first call is no step


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, call_times, jit)


@pytest.fixture
def average(clock):
    made = Averager(MPI.COMM_WORLD)
    clock.slow_down(made._method, "step", 0.004)
    return made


def assert_computes_for_16_of_20_ms(report):
    assert (report.step_seconds, report.computation) == pytest.approx((0.020, 0.016))
    assert str(report).startswith("step: 20 ms, the mean of 12: computation 80%,")


def test_the_wait_for_arrays_that_jax_still_computes_is_computation(clock, average):
    arrays = [jnp.ones(3), jnp.ones(5)]
    waits = [share * total / 1000 for total in MILLISECONDS for share in (0.5, 0.25)]
    clock.slow_down(type(arrays[0]), "block_until_ready", waits)
    for total in MILLISECONDS:
        clock.sleep(0.25 * total / 1000)
        average(arrays)
    assert_computes_for_16_of_20_ms(average.report())


def test_a_compiled_step_computes_until_its_callback(clock, average):
    @jax.jit
    def step(x, milliseconds):
        jax.debug.callback(lambda ms: clock.sleep(int(ms) / 1000), milliseconds, ordered=True)
        return average(2 * x)

    for total in MILLISECONDS:
        step(jnp.ones(3), total).block_until_ready()
    assert_computes_for_16_of_20_ms(average.report())
