"""Stored values are used only while the objective still has them."""

import re
import signal
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, StoppedError
from paropt_hpc.metaheuristics import Status, evaluation_name
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.objectives.programs import placement
from paropt_hpc.metaheuristics.settings.config import SearchConfig

BOX = [(-3, 3)] * 2
minimize = partial(paropt_hpc.minimize, comm=SerialCommunicator())
resume = partial(minimize, folder="run", resume=True)


@pytest.fixture(autouse=True)
def center(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("center.txt").write_text("1.0\n")
    return Path("center.txt")


def misfit(x):
    with Path("calls.log").open("a") as log:
        log.write("x")
    return ((x - float(Path("center.txt").read_text())) ** 2).sum()


def calls():
    """Return the calls since the last look."""
    count = len(Path("calls.log").read_text()) if Path("calls.log").exists() else 0
    Path("calls.log").unlink(missing_ok=True)
    return count


def files():
    return {path: path.read_bytes() for path in Path("run").rglob("[!.]*") if path.is_file()}


@pytest.mark.parametrize("keys", [{}, {"asynchronous": True}, {"maximize": True}], ids=str)
def test_a_resume_costs_three_calls_and_is_refused_after_a_change(keys, center):
    first = resume(misfit, BOX, None, 45, **keys)
    calls()
    again = resume(misfit, BOX, None, 45, **keys)
    assert (again.fun, again.nfev, calls()) == (first.fun, 45, 3)
    center.write_text("1.0123")
    before = files()
    with pytest.raises(ConfigError, match=r"the objective has changed.*as earlier"):
        resume(misfit, BOX, None, 90, **keys)
    assert (files(), calls()) == (before, 7)


def test_a_front_is_checked_too(center):
    def both(x):
        return misfit(x), (x**2).sum()

    resume(both, BOX, None, 60)
    resume(both, BOX, None, 80)
    center.write_text("2")
    with pytest.raises(ConfigError, match="the objective has changed"):
        resume(both, BOX, None, 100)


@pytest.mark.parametrize("kind", ["normal", "coin", "tiny"])
def test_undeclared_noise_resumes(kind):
    rng = np.random.default_rng(0)
    noise = {
        "normal": rng.normal,
        "coin": partial(rng.integers, 2),
        "tiny": partial(rng.normal, 0, 1e-6),
    }[kind]
    for _ in range(8):
        assert resume(lambda x: (x**2).sum() + noise(), BOX, None, 90).nfev == 90


@pytest.mark.parametrize("tolerance", [1e-2, 1e-4])
def test_a_solver_that_starts_from_its_last_solution_resumes(tolerance):
    def f(x):
        while abs(change := x[0] * np.cos(u[0]) - u[0]) > tolerance:
            u[0] += change / 2
        return (u[0] - 0.8) ** 2 + (x[0] - 0.5) ** 2

    for budget in 60, 120, 120:
        u = [1.0]
        assert resume(f, [(0, 1)], None, budget).success


def test_an_error_rate_in_single_precision_resumes():
    def rate(x):
        return float(np.float32(rng.binomial(360, 0.02 + 0.03 * (x @ x))) / np.float32(360))

    rng = np.random.default_rng(0)
    for _ in range(12):
        assert resume(rate, BOX, None, 45).success


def test_nothing_is_checked_on_request(center):
    first = resume(misfit, BOX, None, 45, verify=False)
    center.write_text("2")
    assert (resume(misfit, BOX, None, 45, verify=False).fun, calls()) == (first.fun, 45)


def test_a_best_value_that_holds_by_luck_proves_nothing():
    def excess(x):
        return factor * max(0.0, misfit(x) - 0.5)

    factor = 1
    assert resume(excess, BOX, None, 30, "random").fun == 0
    factor = 2
    with pytest.raises(ConfigError, match="the objective has changed"):
        resume(excess, BOX, None, 60, "random")


def test_one_lucky_value_is_no_change_and_no_result(caplog):
    def flaky(x):
        return misfit(x) - 50 * next(luck, 0)

    luck = iter([0, 0, 0, 1])
    assert resume(flaky, BOX, None, 20, "random").fun < 0
    result = resume(flaky, BOX, None, 30, "random")
    assert (result.success, result.nfev, result.fun) == (False, 30, misfit(result.x))
    result = minimize(flaky, BOX, None, 1, earlier="run")
    values = [one.values[0] for one in read_evaluations(Path("run"))[1]]
    assert (result.success, result.fun <= sorted(values)[1]) == (True, True)
    assert "not those of this objective" not in caplog.text


def noisy(rng):
    return lambda x: misfit(x) + 0.01 * rng.normal()


def test_a_noisy_search_tests_its_stored_points_and_draws_its_own_mean(center):
    f = noisy(np.random.default_rng(0))
    results = [resume(f, BOX, None, 100, noisy=True) for _ in range(4)]
    assert {(one.nfev, one.success) for one in results} == {(100, True)}
    assert len({one.fun for one in results}) == 4
    center.write_text("-2")
    with pytest.raises(ConfigError, match="the objective has changed"):
        resume(f, BOX, None, 100, noisy=True)
    assert misfit(minimize(f, BOX, None, 200, noisy=True, earlier="run").x) < 0.1


def test_the_digits_that_a_spreadsheet_drops_are_no_change(caplog):
    minimize(misfit, BOX, None, 400, folder="first")
    text = Path("first/evaluations.csv").read_text()
    text = re.sub(r"\d\.\d+e-\d+", lambda found: f"{float(found[0]):.2E}", text)
    Path("saved.csv").write_text(re.sub(r"(\.\d{9})\d+", r"\1", text))
    minimize(misfit, BOX, None, 9, earlier="saved.csv")
    assert "not those" not in caplog.text


@pytest.mark.parametrize("keys", [{}, {"x0": [0, 0]}, {"asynchronous": True}], ids=str)
def test_outdated_earlier_results_serve_only_as_a_guess(keys, center):
    minimize(misfit, BOX, None, 200, folder="old")
    center.write_text("1.5")
    minimize(misfit, BOX, None, 18, folder="new")
    result = minimize(misfit, BOX, evaluations=300, earlier=["old", "new"], **keys)
    assert result.fun == misfit(result.x) < 1e-4


def test_an_earlier_point_that_fails_now_is_no_result():
    Path("lab.csv").write_text("x0,x1,value\n2,2,-5\n")
    result = minimize(lambda x: None if x[0] == 2 else misfit(x), BOX, None, 90, earlier="lab.csv")
    assert result.fun == misfit(result.x)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_skipped_point_has_no_value(is_old):
    def cost(x):
        return 5 + misfit(x)

    below = LinearConstraint([[1, 1]], -np.inf, 0)
    first = resume(cost, BOX, None, 45, constraints=below)
    table = Path("run/evaluations.csv")
    assert re.search(r",,[\d.]+,infeasible,", table.read_text())
    if is_old:
        table.write_text(re.sub(r",,([^,]+),infeasible,", r",0.0,\1,ok,", table.read_text()))
    records = read_evaluations(Path("run"))[1]
    assert {one.status for one in records} == {Status.OK, Status.INFEASIBLE}
    assert min(one.values[0] for one in records if one.values) == first.fun
    assert resume(cost, BOX, None, 45, constraints=below).fun == first.fun
    assert minimize(cost, BOX, None, 200, earlier="run").fun == pytest.approx(5)


def start_job(monkeypatch, job, restarts):
    monkeypatch.setenv("SLURM_JOB_ID", str(job))
    monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))


def test_a_job_that_goes_on_with_fewer_nodes_only_confirms_its_winner(monkeypatch, center):
    start_job(monkeypatch, 7, 0)
    for nodes, count in ("n[1-3]", 45), ("n1,n3", 1):
        monkeypatch.setenv("SLURM_JOB_NODELIST", nodes)
        resume(misfit, BOX, None, 45)
        assert calls() == count


def test_a_requeued_job_only_confirms_its_winner(monkeypatch, center):
    for job, restarts, count in (7, 0, 45), (7, 1, 1), (7, 2, 1), (8, 0, 3), (8, 0, 3), (8, 1, 1):
        start_job(monkeypatch, job, restarts)
        assert resume(misfit, BOX, None, 45).success
        assert calls() == count
    center.write_text("2.0123\n")
    result = resume(misfit, BOX, None, 45)
    assert (result.success, result.fun) == (False, misfit(result.x))
    assert "code or data have changed" in result.message


@pytest.mark.parametrize("outputs", [1, 2])
@pytest.mark.parametrize("changes", [False, True])
def test_a_job_with_time_for_one_evaluation_finishes(monkeypatch, center, changes, outputs):
    def f(x):
        names.append(evaluation_name()[:5])
        signal.raise_signal(signal.SIGUSR1)
        return [misfit(x), -x[0]][:outputs]

    names, result = [], None
    for restarts in range(8):
        start_job(monkeypatch, 7, restarts)
        if changes and len(names) == 4:
            center.write_text("1.2345")
        with suppress(StoppedError):
            result = resume(f, BOX, None, 4, "halton", outputs=outputs)
            break
    assert names == ["evalu"] * 4 + ["check"] * (restarts - 3)
    assert result.success != changes


def test_a_requeued_noisy_job_tests_its_repeats_by_one_of_its_own(monkeypatch, center):
    f = noisy(np.random.default_rng(0))
    for restarts, count in enumerate([100, 1, 1]):
        start_job(monkeypatch, 7, restarts)
        result = resume(f, BOX, None, 100, noisy=True)
        assert (result.success, result.nfev, calls()) == (True, 100, count)
    center.write_text("-2")
    result = resume(f, BOX, None, 100, noisy=True)
    assert (result.success, result.fun) == (False, pytest.approx(misfit(result.x), abs=0.02))


def test_a_requeued_job_remembers_that_earlier_results_are_outdated(monkeypatch, center):
    minimize(misfit, BOX, None, 90, folder="old")
    center.write_text("2.0\n")
    for restarts in 0, 1:
        start_job(monkeypatch, 7, restarts)
        calls()
        result = resume(misfit, BOX, None, 18, earlier="old")
    assert (calls(), result.success, result.fun) == (1, True, misfit(result.x))


@pytest.mark.parametrize("measured", [{}, {"y": {"value": 2.0}}], ids=["program", "calibration"])
def test_a_program_is_checked_early_unless_its_job_is_requeued(measured, monkeypatch, center):
    here = Path.cwd()
    formula = f'awk -v x="$1" "{{ print \\"y =\\", (x - \\$1)^2 }}" {here}/center.txt'
    Path("solver.sh").write_text(f"printf x >> {here}/calls.log\n{formula}\n")
    monkeypatch.setattr(placement, "find_placement", lambda: None)  # there is no srun
    config = SearchConfig(
        objective={"command": f"sh {here}/solver.sh {{x}}"},
        space={"x": {"low": 0.0, "high": 3.0}},
        measured=measured,
        algorithm={"name": "auto" if measured else "halton"},
        budget={"evaluations": 5},
        run={"dir": "run", "resume": True},
    )
    found = set()
    for job, restarts, count in (7, 0, 5), (8, 0, 3):
        start_job(monkeypatch, job, restarts)
        found.add(minimise(config, SerialCommunicator())["best_f"])
        assert (calls(), len(found)) == (count, 1)
    center.write_text("1.7\n")
    start_job(monkeypatch, 8, 1)
    assert not minimise(config, SerialCommunicator())["success"]
    start_job(monkeypatch, 9, 0)
    with pytest.raises(ConfigError, match="the objective has changed"):
        minimise(config, SerialCommunicator())


@pytest.mark.parametrize("failing", ["near the best", "everywhere", "twice"])
def test_a_best_point_that_fails_now_ends_a_resume_if_it_alone_keeps_failing(failing, tmp_path):
    def f(x):
        if is_resumed:
            calls.append(x)
            fails = {"near the best": abs(x[0] - 3) < 0.1, "twice": len(calls) <= 2}
            if fails.get(failing, True):
                return np.nan
        return (x[0] - 3) ** 2

    def run():
        keys = {"folder": tmp_path, "resume": True, "comm": SerialCommunicator()}
        return paropt_hpc.minimize(f, [(-5, 5)], [0], 60, **keys)

    calls, is_resumed = [], False
    first, is_resumed = run(), True
    if failing == "near the best":
        with pytest.raises(ConfigError, match=r"has changed.*no value now"):
            run()
    else:
        result = run()
        assert (result.fun, result.success) == (first.fun, failing == "twice")
