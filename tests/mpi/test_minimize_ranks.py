"""`minimize` on ranks whose functions or data differ."""

import csv
import itertools
import os
import signal
import time
from collections import defaultdict
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI
from scipy.optimize import Bounds

from paropt_hpc import minimize
from paropt_hpc.errors import ConfigError, EvaluationError
from paropt_hpc.metaheuristics import evaluation_name, known_extra_outputs
from paropt_hpc.metaheuristics.islands import manager_worker
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.scipy_api import user_function, worker_processes
from paropt_hpc.metaheuristics.settings.config import SearchConfig

pytestmark = pytest.mark.mpi(min_size=2)
BOX = [(-1, 5)]
OWN = np.array([float(MPI.COMM_WORLD.rank)])


def misfit(x, data):
    return 1 + ((x - data) ** 2).sum()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("f", "args"),
    [
        (misfit, (OWN,)),
        (partial(misfit, data=OWN), ()),
        (lambda x: misfit(x, OWN), ()),
        (lambda x: misfit(x, MPI.COMM_WORLD.rank), ()),
        (lambda x, about: misfit(x, about.data), (SimpleNamespace(data=OWN),)),
        ((lambda x: x[0]) if OWN else (lambda x: -x[0]), ()),
        (lambda x: misfit(x, float(os.environ["SHARD"])), ()),
    ],
    ids=["args", "partial", "global", "rank", "object", "code", "environment"],
)
def test_different_functions_stop_the_search(comm, f, args, monkeypatch):
    monkeypatch.setenv("SHARD", str(comm.rank))
    with pytest.raises(EvaluationError, match=r"different values.*comm=MPI\.COMM_SELF"):
        minimize(f, BOX, None, 40, args=args, comm=comm)


def test_a_rank_that_the_function_imports_by_itself_is_seen(comm):
    def f(x):
        from mpi4py import MPI

        return misfit(x, MPI.COMM_WORLD.rank)

    with pytest.raises(EvaluationError, match="different values"):
        minimize(f, BOX, None, 40, comm=comm)


def test_files_of_one_name_may_differ_among_the_nodes(comm, tmp_path):
    def f(x):
        return misfit(x, float(Path("/proc/self/fd/201").read_text()))

    data = tmp_path / f"data-{comm.rank}"
    data.write_text("2")
    with data.open() as own:
        os.dup2(own.fileno(), 201)  # one name for another file in each process
    try:
        assert minimize(f, BOX, None, 40, comm=comm).success
        data.write_text(str(comm.rank))
        with pytest.raises(EvaluationError, match="different values"):
            minimize(f, BOX, None, 40, comm=comm)
    finally:
        os.close(201)


def test_a_slow_function_is_found_before_the_budget_is_spent(comm):
    def f(x):
        calls.append(time.sleep(0.02))
        return misfit(x, OWN)

    calls = []
    with pytest.raises(EvaluationError, match="different values"):
        minimize(f, BOX, None, 1000, comm=comm)
    assert len(calls) == 4


@pytest.mark.mpi(min_size=3)
def test_the_workers_of_a_sampler_are_compared(comm):
    with pytest.raises(EvaluationError, match=r"on rank [12], and"):
        minimize(misfit, BOX, None, 40, "random", args=(OWN,), comm=comm)


def of_own_data(point):
    return misfit(point["x"], OWN)


def test_the_function_of_a_settings_file_is_compared(comm):
    config = SearchConfig(
        objective={"function": f"{__name__}:of_own_data"},
        space={"x": {"low": -1.0, "high": 5.0}},
        budget={"generations": 3},
    )
    with pytest.raises(EvaluationError, match="different values"):
        minimise(config, comm)


def test_a_difference_that_a_penalty_hides_at_first_is_no_success(comm):
    result = minimize(lambda x: 1e9 if x[0] > 3 else misfit(x, OWN), BOX, [3.5], 60, comm=comm)
    assert (result.success, "different values" in result.message) == (False, True)


def test_nodes_may_round_differently(comm):
    assert minimize(lambda x: misfit(x, 2) * (1 + 2e-5 * OWN[0]), BOX, None, 40, comm=comm).success


def test_equal_seeds_do_not_repeat_the_noise(comm):
    def f(x, rng):
        draws.extend([rng.normal(), np.random.normal()])  # noqa: NPY002
        return misfit(x, 2) + sum(draws[-2:])

    draws = []
    np.random.seed(1)  # noqa: NPY002
    minimize(f, BOX, None, 60, args=(np.random.default_rng(1),), noisy=True, comm=comm)
    together = np.concatenate(MPI.COMM_WORLD.allgather(draws))
    assert len({*together}) == len(together) == 120


def test_a_generator_that_the_noise_does_not_use_stays_equal_on_all_ranks(comm):
    np.random.seed(1)  # noqa: NPY002
    spare, rng = np.random.default_rng(2), np.random.default_rng(1)
    minimize(lambda x, _: x[0] + rng.normal(), BOX, None, 20, args=(spare,), noisy=True, comm=comm)
    drawn = spare.normal(), np.random.normal()  # noqa: NPY002
    assert len({*MPI.COMM_WORLD.allgather(drawn)}) == 1


def test_a_changed_function_is_refused_on_all_ranks(comm, tmp_path):
    folder = MPI.COMM_WORLD.bcast(tmp_path)
    call = partial(minimize, bounds=BOX, evaluations=40, comm=comm)
    for _ in range(2):
        call(lambda x: misfit(x, 2), folder=folder, resume=True)
    with pytest.raises(ConfigError, match="the objective has changed"):
        call(lambda x: misfit(x, 3.3), folder=folder, resume=True)
    result = call(lambda x: misfit(x, 3.3), earlier=folder)
    assert result.fun == misfit(result.x, 3.3)


def test_rejected_points_spend_no_budget_on_any_number_of_ranks(comm):
    call = partial(minimize, np.sum, BOX * 2, None, 50, constraints=Bounds(1, 2))
    result, alone = call(comm=comm), call(comm=MPI.COMM_SELF)
    assert (result.nfev, result.fun) == (50, alone.fun)


def test_functions_of_different_names_are_refused(comm):
    with pytest.raises(ConfigError, match=r"comm=MPI\.COMM_SELF"):
        minimize(np.sum if OWN else np.prod, BOX, comm=comm)


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    "keys", [{"workers": 2}, {"vectorized": True}, {"constraints": Bounds(-1, 3)}]
)
def test_different_data_are_noticed_in_each_kind_of_call(comm, keys):
    with pytest.raises(EvaluationError, match="different values"):
        minimize(lambda x: (x[0] - OWN[0]) ** 2, BOX, [2.2], 40, comm=comm, **keys)


def test_a_front_of_different_functions_is_stopped(comm):
    with pytest.raises(EvaluationError, match="different values"):
        minimize(lambda x: (x[0] - OWN[0], -x[0]), BOX, None, 60, comm=comm, outputs=2)
    with pytest.raises(EvaluationError, match="different values"):
        minimize(lambda x: (x[0] - OWN[0], -x[0]), BOX, None, 60, comm=comm)


@pytest.mark.medium
@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("width", [10, 1000])
def test_a_sum_over_the_ranks_stops_the_search(comm, width, sign):
    def f(x):
        return sign * MPI.COMM_WORLD.allreduce(misfit(x, 3 * MPI.COMM_WORLD.rank))

    keys = {"options": {"population": 12}, "maximize": sign < 0, "comm": comm}
    with pytest.raises(EvaluationError, match="while the others evaluate another point"):
        minimize(f, [(-width, width)] * 2, None, 48, **keys)


@pytest.mark.parametrize("tolerance", [1e-2, 1e-4])
def test_a_solver_may_start_from_its_last_solution(comm, tolerance, caplog):
    def f(x, folder):
        while abs(change := x[0] * np.cos(u[0]) - u[0]) > tolerance:
            u[0] += change / 2
        return (u[0] - 0.8) ** 2 + (x[0] - 0.5) ** 2

    u = [1.0]
    assert minimize(f, [(0, 1)], None, 120, args=(f"scratch-{OWN}",), comm=comm).success
    assert all("is noisy" in one for one in caplog.messages)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["cached", "heavy tails", "rare"])
def test_noise_is_not_refused(comm, kind):
    rng = np.random.default_rng(comm.rank)
    noise = {
        "cached": cache(lambda x: rng.normal()),
        "heavy tails": lambda x: rng.standard_cauchy() ** 3,
        "rare": lambda x: -50 * (rng.random() < 0.03),
    }[kind]
    result = minimize(lambda x: misfit(x, 2) + noise(x[0]), BOX, None, 120, comm=comm)
    # A value that another rank never gets at its point cannot be told from a wrong one.
    assert result.success or kind != "heavy tails"
    assert "set noisy" in result.message


@pytest.mark.parametrize("outlier", [-1e3, -1e7, -1e12])
def test_an_outlier_does_not_hide_the_noise_of_the_repeats(comm, outlier):
    def f(x):
        return outlier if next(calls) == 1 else misfit(x, 2) + rng.normal()

    rng, calls = np.random.default_rng(comm.rank), itertools.count()
    result = minimize(f, BOX, None, 12 * comm.size, options={"population": 12}, comm=comm)
    assert (result.success, result.fun, "is noisy" in result.message) == (True, outlier, True)


def test_each_rank_may_search_alone():
    assert minimize(misfit, BOX, args=(OWN,), comm=MPI.COMM_SELF).x == pytest.approx(OWN, abs=1e-5)


@pytest.mark.parametrize("noise", [0, 0.1])
def test_ranks_may_differ_in_their_noise_and_folders(noise, caplog):
    def f(x, rng, folder):
        return misfit(x, 2) + noise * rng.normal()

    args = np.random.default_rng(int(OWN[0])), f"scratch-{OWN}"
    result = minimize(f, BOX, None, 60, args=args, comm=MPI.COMM_WORLD)
    assert (result.success, "is noisy" in result.message) == (True, bool(noise))
    assert len(caplog.messages) == (noise > 0 and not OWN)


def test_the_ranks_make_no_further_call_on_request(comm):
    calls = []
    result = minimize(lambda x: calls.append(x) or x[0], BOX, None, 80, verify=False, comm=comm)
    assert comm.gather_scalars(len(calls)).sum() == result.nfev


@pytest.mark.parametrize("factor", [0, np.pi])
def test_an_expensive_function_gets_only_its_winner_confirmed_by_another_rank(
    comm, factor, monkeypatch
):
    monkeypatch.delenv("PAROPT_CHECK", raising=False)

    def f(x):
        time.sleep(0.02)
        calls.append((evaluation_name(), x[0], comm.rank))
        return misfit(x, 2) + factor * comm.rank

    calls = []
    result = minimize(f, BOX, None, 12, comm=comm)
    together = sorted(one for own in MPI.COMM_WORLD.allgather(calls) for one in own)
    *others, finder = (rank for _, x, rank in together if x == result.x[0])
    assert len(others) >= 1
    assert finder not in others
    assert (result.success, result.fun) == (not factor, misfit(result.x, 2) + factor * others[0])
    assert factor or len(together) == 12 + 1


def test_no_two_ranks_check_one_point_at_a_time(comm, folder):
    def f(x):
        (running := folder / repr(x[0])).mkdir(parents=True)
        time.sleep(1e-3)
        running.rmdir()
        return misfit(x, 2)

    keys = {"folder": folder / "run", "resume": True, "comm": comm}
    for _ in range(2):
        result = minimize(f, BOX, [0], 20 * comm.size, **keys)
        assert (result.success, result.failures) == (True, {})


def test_equal_generators_out_of_reach_show_by_their_values(comm):
    def f(x):
        # With one stream for all points, a rank that is far ahead would repeat no other's draws.
        time.sleep(5e-3 * (x[0] in model.noise.streams))
        return misfit(x, 2) + model.noise.streams[x[0]].normal()

    streams = defaultdict(lambda: np.random.default_rng(0))
    model = SimpleNamespace(noise=SimpleNamespace(streams=streams))
    keys = {"noisy": True, "options": {"population": 12}, "comm": comm}
    result = minimize(f, BOX, None, 240, **keys)
    assert result.success
    assert comm.size == 2 or "draw the same noise" in result.message


@pytest.mark.medium
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("method", ["auto", "random"])
def test_a_dead_worker_ends_all_ranks(comm, method, monkeypatch):
    def adopt(*inherited):  # the other worker survives the pool's SIGTERM, as a new one may
        worker_processes.adopt(*inherited)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)

    monkeypatch.setattr(user_function, "adopt", adopt)
    with pytest.raises(EvaluationError, match="a worker process has died"):
        minimize(lambda x: os._exit(1) if OWN else x[0], BOX, method=method, workers=2, comm=comm)


def described(x):
    """Return entries whose keys differ between points, and so between ranks."""
    return {"value": (x[0] - 2) ** 2, "twice": 2 * x[0], f"below {int(x[0]) + 1}": "yes"}


def of_names(values):
    return described([values["x"]]) | {"value": int(abs(values["x"] - 2) * 4)}  # with ties


def without_value(returned):
    return {key: one for key, one in returned.items() if key != "value"}


@pytest.mark.parametrize("keys", [{}, {"polish": True}, {"asynchronous": True}], ids=str)
def test_all_ranks_get_the_extras_of_the_best_point(comm, folder, keys):
    for evaluations in 40, 60:
        found = minimize(
            described, BOX, None, evaluations, comm=comm, folder=folder, resume=True, **keys
        )
        assert found.extras == without_value(described(found.x))
    if comm.rank == 0:
        with (folder / "evaluations.csv").open() as file:
            rows = [*csv.DictReader(file)]
        assert len(rows) == (54 if "polish" in keys else 60)
        for row in rows:
            expected = without_value(described([float(row["x0"])]))
            assert {key: row[key] for key in expected} == {k: str(v) for k, v in expected.items()}


@pytest.mark.parametrize(
    "tables",
    [
        {"run": {"evaluator": "manager"}},
        {"islands": {"count": 3, "interval": 1}},
        {"islands": {"count": 3, "interval": 1, "asynchronous": True}},
    ],
    ids=["manager", "islands", "asynchronous islands"],
)
def test_checkpoints_keep_the_extras_of_every_rank(comm, folder, tables, monkeypatch):
    monkeypatch.setattr(known_extra_outputs, "_MIN_KEPT", 1)
    monkeypatch.setattr(manager_worker, "_CHEAP", 0)
    run = tables.get("run", {}) | {"dir": str(folder), "resume": True, "evaluations": False}
    settings = tables | {
        "objective": {"function": f"{__name__}:of_names"}, "space": {"x": {"low": -1, "high": 5}},
        "algorithm": {"name": "de", "population": 6}, "budget": {"generations": 8}, "run": run,
    }  # fmt: skip
    for _ in range(2):
        summary = minimise(SearchConfig.model_validate(settings), comm)
        assert summary["best_extras"] == without_value(of_names(summary["best"]))
