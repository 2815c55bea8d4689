"""`minimize` with groups of ranks that evaluate together."""

import shutil
import signal
from functools import partial

import numpy as np
import pytest
from mpi4py import MPI
from scipy.optimize import NonlinearConstraint

import paropt_hpc
from paropt_hpc.errors import ConfigError, EvaluationError, StoppedError
from paropt_hpc.metaheuristics import Categorical, evaluation_name

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.ranks(2, gate=(3, 4))]
minimize = partial(paropt_hpc.minimize, bounds=[(-1, 1)] * 2, evaluations=40, parallel=4)
alone = partial(minimize, comm=MPI.COMM_SELF)
medium = partial(pytest.param, marks=pytest.mark.medium)


@pytest.fixture(autouse=True)
def unchecked(monkeypatch):
    monkeypatch.delenv("PAROPT_CHECK", raising=False)  # it adds an evaluation


@pytest.fixture
def group(world):
    made = world.Split(world.rank // 2)
    yield made
    made.Free()


def bowl(x):
    return (x[0] - 0.3) ** 2 + x[1] ** 2


def solver(f, group):
    """Return `f` as the group's last rank computes it, and only the first returns it."""

    def solve(x):
        values = group.gather((f(x), evaluation_name()))
        assert values is None or values[0][1] == values[-1][1]
        return values and values[-1][0]

    return solve


@pytest.mark.parametrize(
    "keys",
    [
        {},
        medium({"polish": True}),
        medium({"vectorized": True}),
        medium({"noisy": True}),
        medium({"callback": lambda intermediate_result: intermediate_result.nit == 2}),
    ],
)
def test_all_ranks_get_the_result_of_one_process(group, keys):
    limit = partial(NonlinearConstraint, lb=-0.8, ub=0.6)
    together = limit(solver(np.sin, group))
    result = minimize(solver(bowl, group), group=group, constraints=together, **keys)
    np.testing.assert_equal(result, alone(bowl, constraints=limit(np.sin), **keys))


@pytest.mark.medium
def test_an_asynchronous_search(group):
    result = minimize(solver(bowl, group), group=group, asynchronous=True)
    assert (result.fun, result.nfev) == (bowl(result.x), 40)


def test_our_communicator_in_reverse_order_and_points_that_cannot_be_pickled(comm):
    bounds = {"f": Categorical([lambda: 2, np.sin]), "x": (0, 1)}
    with comm.split(0, -comm.rank) as group:
        result = minimize(lambda x: x["x"] + comm.rank, bounds=bounds, group=group, comm=comm)
    assert result.fun == result.x["x"] + (comm.size - 1)


@pytest.mark.medium
def test_a_training_with_an_averager(group):
    averager = paropt_hpc.Averager(group)
    np.testing.assert_equal(minimize(lambda x: bowl(averager(x)), group=group), alone(bowl))


def test_a_group_retries_together(group):
    def f(x):
        calls.append(group.bcast(bowl(x)))
        if group.rank == 1 and len(calls) % 3 == 0:
            raise OSError("no license")
        return calls[-1]

    calls = []
    np.testing.assert_equal(minimize(f, group=group, retries=1), alone(bowl))


def test_all_ranks_get_the_error_of_a_follower(world):
    with pytest.raises(EvaluationError, match=r"ZeroDivisionError.*on rank 1"):
        minimize(lambda x: 1 / (world.rank - 1), group=world, max_failures=3)


@pytest.mark.medium
def test_all_ranks_get_an_error_that_cannot_be_pickled(group):
    class Local(Exception):
        pass

    def callback(x, convergence):
        raise Local("typo")

    with pytest.raises(Exception, match="typo"):
        minimize(bowl, group=group, callback=callback)


@pytest.mark.parametrize(("victim", "saves"), [(1, True), medium(0, False), medium(1, False)])
def test_a_signal_to_one_rank_stops_all(world, group, folder, victim, saves):
    def f(x):
        calls.append(x)
        if (world.rank, len(calls)) == (victim, 10):
            signal.raise_signal(signal.SIGTERM)
        return bowl(x)

    calls = []
    with pytest.raises(StoppedError):
        minimize(solver(f, world), group=world, folder=folder if saves else None)
    assert len(calls) == 10
    if saves:
        resumed = minimize(solver(f, group), group=group, folder=folder, resume=True)
        checks = world.allreduce(0 if group.rank else len(calls) - 10) - 30
        # Three stored points. Several groups confirm the winner, and may be compared at the start.
        groups = world.allreduce(int(group.rank == 0))
        assert checks in ((3,) if groups == 1 else (3 + 2, 3 + 2 + 2 * groups))
        np.testing.assert_equal(resumed, alone(bowl))


@pytest.mark.parametrize(
    ("of_rank_1", "text"),
    [
        ({"group": MPI.COMM_SELF}, "must partition"),
        ({"group": MPI.COMM_NULL}, "not null"),
        ({"group": 2}, "intra-communicator"),
        ({"group": None}, "the use of group"),
        ({"workers": 2}, "workers=2 with group"),
        ({"time_limit": 5}, "time_limit"),
    ],
)
def test_all_ranks_refuse(world, of_rank_1, text):
    with pytest.raises(ConfigError, match=text):
        minimize(bowl, **{"group": world} | (of_rank_1 if world.rank == 1 else {}))


def test_a_group_beyond_the_communicator_is_refused(world):
    with pytest.raises(ConfigError, match="outside"):
        alone(bowl, group=world)


def test_a_group_in_another_order_than_a_reversed_communicator(world):
    backward = world.Split(0, -world.rank)
    result = minimize(lambda x: bowl(x) + world.rank, group=world, comm=backward)
    backward.Free()
    np.testing.assert_equal(result, alone(bowl))


def test_groups_that_differ_are_stopped(world):
    with pytest.raises(EvaluationError, match="the ranks compute different values"):
        minimize(lambda x: bowl(x) + 0.1 * world.rank, group=MPI.COMM_SELF)


@pytest.mark.ranks(2, 3)
def test_the_comparison_spares_the_group_that_hands_out_points(world):
    calls = []
    result = minimize(
        lambda x: calls.append(x) or bowl(x) + 0 * world.rank,
        group=MPI.COMM_SELF,
        asynchronous=True,
    )
    assert (result.success, bool(calls)) == (True, bool(world.rank))


def test_a_resume_names_the_running_point_before_it_tries_it_again(world, folder, caplog):
    def f(x):
        calls.append((x.tolist(), caplog.text))
        if (world.rank, len(calls)) == (0, 3):
            shutil.copytree(folder / "run", folder / "crashed")
        return bowl(x)

    calls = []
    whole = minimize(f, group=world, folder=folder / "run")
    resumed = minimize(f, group=world, folder=folder / "crashed", resume=True)
    np.testing.assert_equal(resumed, whole)
    point, _ = calls[2]
    assert point in [x for x, _ in calls[40:]]
    assert calls[40][1].count(f"{world.size - 1}: x = {point}") == (world.rank == 0)
    assert not any(folder.glob("*/.running*"))
