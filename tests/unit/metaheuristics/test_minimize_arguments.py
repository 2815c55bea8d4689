"""Each argument of `minimize` has its effect with unusual values.

Those of `comm` and `group` are in ``tests/mpi/test_search_groups.py``.
"""

import itertools
import threading
from functools import partial

import numpy as np
import pytest
from scipy.optimize import Bounds, LinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import EvaluationError

minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
BOX = np.array([(-7.25, -2.5), (-0.375, 1.125)])
CENTER = np.array([-3.3, -0.125])
MEMBERS = np.random.default_rng(0).uniform([-5, 0.3], [-4.5, 0.4], (7, 2))


def bowl(x):
    return ((x - CENTER) ** 2).sum(axis=-1) - 2.5


def search(f=bowl, bounds=BOX, evaluations=37, **keys):
    """Return the result, with the points of all calls as `tried`."""

    def recorded(x, *args):
        tried.append(x.copy())
        return f(x, *args)

    tried = []
    result = minimize(recorded, bounds, evaluations=evaluations, **keys)
    result["tried"] = np.array(tried)
    return result


def generations(**keys):
    counts = [0]
    search(callback=lambda intermediate_result: counts.append(intermediate_result.nfev), **keys)
    return np.diff(counts).tolist()


@pytest.mark.parametrize("bounds", [BOX, Bounds(*BOX.T)])
def test_negative_and_fractional_bounds(bounds):
    result = search(lambda x: x[1] - x[0], bounds, 301)
    assert (result.tried == result.tried.clip(*BOX.T)).all()
    assert result.x == pytest.approx([-2.5, -0.375], abs=0.01)


def test_named_bounds_with_a_descending_range_and_a_fixed_zero():
    result = search(lambda x: x["n"], {"n": range(2, -9, -3), "fixed": 0})
    assert result.x == {"n": -7, "fixed": 0}


@pytest.mark.parametrize("integrality", [True, np.array([1, 0])])
def test_integrality_rounds_bounds_inward(integrality):
    tried = search(integrality=integrality, method="random").tried
    assert {*tried[:, 0]} == {-7, -6, -5, -4, -3}
    assert ({*tried[:, 1]} == {0, 1}) == (integrality is True)


def test_f_without_a_name_and_x0_in_a_corner_with_one_evaluation():
    result = minimize(partial(np.dot, [2, 8]), BOX, np.float32([-2.5, -0.375]), 1)
    assert (result.x.tolist(), result.fun, result.nfev) == ([-2.5, -0.375], -8, 1)


@pytest.mark.parametrize("method", ["eigen-pso", "fresh-ga", "shared-sa", "random"])
def test_a_method_spends_a_prime_number_of_evaluations(method):
    result = search(method=method, evaluations=np.uint8(53))
    assert (result.method, result.nfev, len(result.tried)) == (method, 53, 53)
    assert result.fun == bowl(result.tried).min()


def test_all_bits_of_seed_and_rng_count():
    assert search(seed=2**40 + 1).fun == search(rng=np.int64(2**40 + 1)).fun != search(seed=1).fun
    assert search(seed=5, rng=0).fun == search(seed=None).fun


@pytest.mark.parametrize(("args", "given"), [("ab", ("ab",)), ((None, 0), (None, 0))])
def test_args(args, given):
    seen = set()
    search(lambda x, *rest: seen.add(rest) or bowl(x), args=args)
    assert seen == {given}


def test_options_parallel_popsize_and_maxiter_size_the_generations():
    assert generations(options={"population": np.int8(11)}) == [11, 11, 11, 4]
    assert generations(parallel=np.int16(13), maxiter=2, evaluations=9999) == [13, 13]
    assert generations(popsize=np.int8(7), maxiter=0, evaluations=None) == [14]


@pytest.mark.parametrize(("sign", "target"), [(1, 0), (1, -2.25), (-1, 2.25)])
def test_the_first_value_beyond_the_target_is_the_last(sign, target):
    keys = {"target": target, "maximize": np.bool_(sign < 0), "x0": BOX[:, 0]}
    result = search(lambda x: sign * bowl(x), evaluations=999, method="random", **keys)
    assert sign * result.fun <= sign * target < bowl(result.tried[:-1]).min()


def test_a_nanosecond_allows_one_evaluation():
    result = search(seconds=1e-9, evaluations=None, method="random")
    assert (result.nfev, result.message) == (1, "the time is up")


def test_asynchronous_in_one_process():
    result = search(asynchronous=np.True_, method="eigen-pso")
    assert (result.method, result.nfev) == ("steady-pso", 37)


def test_maximize_for_one_of_two_objectives():
    result = search(lambda x: (x[0], -x[0]), maximize=np.array([True, False]))
    assert {*result.x[:, 0]} == {result.tried[:, 0].max()}


def test_more_outputs_than_could_be_detected():
    result = search(lambda x: x[0] * np.arange(-3, 4), outputs=7)
    np.testing.assert_equal(result.fun, result.x[:, :1] * np.arange(-3, 4))


def test_noisy_without_noise():
    result = search(noisy=True)
    assert (result.tried == result.x).all(axis=1).sum() > 1
    assert (result.fun, result.error) == pytest.approx((bowl(result.x), 0))


def test_earlier_results_with_reordered_columns(tmp_path):
    (path := tmp_path / "a b.csv").write_text("value,x1,x0\n-9.5,-0.25,-7\n")
    result = search(earlier=(str(path),))
    assert [*result.tried[0]] == [-7, -0.25]


def test_resume_in_a_new_folder_and_in_a_finished_one(tmp_path):
    first, again = (search(folder=tmp_path / "a [1]" / "é 5%", resume=True) for _ in range(2))
    assert (len(first.tried), len(again.tried), again.fun) == (37, 3, first.fun)


def test_max_failures_of_one():
    values = iter([1, 2, np.nan, 3])
    with pytest.raises(EvaluationError):
        search(lambda x: next(values), max_failures=1, method="random")
    assert list(values) == [3]


def test_the_last_of_the_retries_counts():
    factors = itertools.cycle([np.nan, np.inf, np.nan, 1])
    result = search(lambda x: next(factors) * bowl(x), retries=np.int8(3))
    assert (result.fun, result.nfev, len(result.tried)) == (search().fun, 37, 4 * 37)


def test_a_fractional_time_limit():
    with pytest.raises(EvaluationError, match=r"0\.03125 s"):
        search(lambda x: threading.Event().wait(60), evaluations=1, time_limit=np.float32(2**-5))


def test_one_sided_constraints_of_two_kinds():
    limits = [LinearConstraint([-0.5, 0], lb=2.25), Bounds([-np.inf, 0.125], np.inf)]
    tried = search(constraints=limits).tried
    assert tried[:, 0].max() <= -4.5
    assert tried[:, 1].min() >= 0.125


@pytest.mark.parametrize("stop", [lambda: np.True_, lambda: next(iter(()))])
def test_a_callback_ends_the_first_generation(stop):
    result = search(callback=lambda x, convergence: stop())
    assert (result.nit, result.success) == (1, False)


def test_workers_that_go_backward():
    result = search(workers=lambda call, tasks: map(call, [*tasks][::-1]))
    plain = search()
    assert result.fun == plain.fun
    assert result.tried.tolist() != plain.tried.tolist()


def test_vectorized_with_as_many_points_as_variables():
    keys = {"bounds": [(-2.5, 0.5)] * 6, "evaluations": 18, "options": {"population": 6}}
    result = search(lambda x: x[1], vectorized=True, **keys)
    assert result.tried.shape == (3, 6, 6)
    assert result.fun == result.x[1] == search(lambda x: x[1], **keys).fun


def test_updating_and_disp_change_no_result(capsys):
    result = search(updating="immediate", disp=1)
    assert result.fun == search().fun
    assert len(capsys.readouterr().out.splitlines()) == result.nit


def test_polish_of_a_maximum_by_a_method_that_ends_at_a_bad_point():
    def polish(f, start, **_):
        f(CENTER)
        f(BOX[:, 0])

    assert search(lambda x: -bowl(x), maximize=True, polish=polish).fun == 2.5


@pytest.mark.parametrize(
    ("tol", "atol", "converges"), [(0.5, 0, True), (0, 50, True), (0, 1e-3, False), (0, 0, False)]
)
def test_tolerances_for_negative_values(tol, atol, converges):
    result = search(lambda x: bowl(x) - 1e6, tol=tol, atol=atol)
    assert (result.success, result.nfev < 37) == (converges, converges)


def test_init_and_a_strategy_without_randomness():
    tried = search(init=MEMBERS.tolist(), strategy=lambda i, members, rng: members[i] - 0.25).tried
    np.testing.assert_allclose(tried[:7], MEMBERS)
    np.testing.assert_allclose(np.sort(tried[7:14], axis=0), np.sort(MEMBERS, axis=0) - 0.25)


def test_mutation_and_recombination_at_their_limits():
    tried = search(init=MEMBERS, mutation=1e-9, recombination=1).tried
    np.testing.assert_allclose(tried[7:14], [min(MEMBERS, key=bowl)] * 7)
    tried = search(init=MEMBERS, mutation=(1.9, 1.25), recombination=0).tried
    assert np.isin(tried[7:14], tried[:7]).sum(axis=1).tolist() == [1] * 7
