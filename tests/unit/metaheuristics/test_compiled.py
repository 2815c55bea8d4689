import ctypes
import math
import subprocess
import sysconfig

import numpy as np
import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.kernels import backend
from paropt_hpc.metaheuristics import Compiled, Search, Space, Vectorised, make
from paropt_hpc.metaheuristics.budget import Budget
from paropt_hpc.metaheuristics.objectives.evaluation import Status

SPACE = Space.box([-5] * 9, [5] * 9)
COST = """
#include <math.h>
#include <stdint.h>
double cost(const double *x, int64_t d) {
  double total = 0;
  for (int64_t i = 0; i < d; ++i) total += x[i] * x[i] + sin(3 * x[i]);
  return total;
}
double sometimes(const double *x, int64_t d) { return x[0] < -4 ? 1 / 0. : cost(x, d); }
"""


def cost(row):
    total = 0.0
    for value in row:
        total += value * value + math.sin(3 * value)
    return total


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    folder = tmp_path_factory.mktemp("library")
    (folder / "cost.c").write_text(COST)
    compiler = sysconfig.get_config_var("CC").split()[0]
    flags = ["-O2", "-ffp-contract=off", "-shared", "-fPIC", "cost.c", "-lm", "-o", "cost.so"]
    subprocess.run([compiler, *flags], cwd=folder, check=True)
    return folder / "cost.so"


@pytest.fixture(params=["native", "reference"])
def path(request, monkeypatch):
    if request.param == "native" and backend.native_module() is None:
        pytest.skip("native kernels were not built")
    monkeypatch.setenv("PAROPT_BACKEND", request.param)
    backend.implementation.cache_clear()
    yield
    backend.implementation.cache_clear()


@pytest.mark.parametrize("name", ["de", "pso", "ga"])
def test_whole_generations_call_a_function_of_a_library(path, library, name):
    compiled = Compiled.load(f"{library}:cost")
    native, by_hand = (make(name, SPACE, seed=3, population=20) for _ in range(2))
    assert native.is_native(compiled)
    native.advance(compiled, 30)
    by_hand.advance(lambda x: [cost(row) for row in x], 30)
    assert native.best_f == by_hand.best_f
    np.testing.assert_array_equal(native.best_x, by_hand.best_x)


@pytest.mark.medium
@pytest.mark.parametrize("name", ["de", "pso", "ga"])
def test_native_generations_count_failures_as_python_does(path, library, name):
    compiled = Compiled.load(f"{library}:sometimes")
    outcomes = []
    for function in (compiled, lambda x: compiled(x)):
        search = Search(serial(), make(name, SPACE, seed=3, population=20), Vectorised(function))
        found = search.run(Budget(evaluations=1000))
        outcomes.append((found.best_f, found.evaluations, found.failures, found.causes))
    assert outcomes[0] == outcomes[1]
    assert outcomes[0][2]["infinite"] > 0


def serial():
    from paropt_hpc.comm import SerialCommunicator

    return SerialCommunicator()


def test_threads_do_not_change_the_values(library):
    if backend.native_module() is None:
        pytest.skip("native kernels were not built")
    rows = np.random.default_rng(0).random((20_000, 3))
    compiled, native = Compiled.load(f"{library}:cost"), backend.native_module()
    before, found = native.openmp_threads(), []
    for threads in (1, 3):
        native.set_openmp_threads(threads)
        found.append(compiled(rows))
    native.set_openmp_threads(before)
    np.testing.assert_array_equal(*found)


def test_ctypes_functions_are_accepted_and_missing_ones_are_named(library):
    loaded = ctypes.CDLL(str(library)).cost
    assert Compiled(loaded)(np.zeros((1, 2))).tolist() == [0.0]
    with pytest.raises(ConfigError, match=r"cannot load .*cost\.so:price"):
        Compiled.load(f"{library}:price")


@pytest.mark.medium
def test_a_compiled_function_with_another_signature_is_refused():
    numba = pytest.importorskip("numba")
    with pytest.raises(
        ConfigError, match=r"must be \(float64\*, int64\) -> float64, got \(float64"
    ):
        Compiled(numba.cfunc("float64(float64)")(lambda x: x))


@pytest.mark.medium
def test_an_exception_in_a_compiled_function_fails_its_evaluation():
    pytest.importorskip("numba")

    def sphere(row):
        total = 0.0
        for value in row:
            total += value * value
        if total > 100:
            raise ValueError("too far")
        return total if total > 1e-3 else np.nan

    rows = np.random.default_rng(0).random((500, 3))
    objective = Vectorised(Compiled(sphere))
    assert np.array_equal(objective(rows).f, [sphere(row) for row in rows])
    rows[3], rows[5] = 0.0, 100.0
    done = objective(rows)
    assert np.flatnonzero(done.status).tolist() == [3, 5]
    assert done.status[3] == Status.NAN
    assert done.status[5] == Status.RAISED
    assert "too far" in done.texts[5]
