"""Stored values are used only while the objective still has them."""

import re
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import paropt_hpc
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Status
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
def test_a_resume_costs_one_call_and_is_refused_after_a_change(keys, center):
    first = resume(misfit, BOX, None, 45, **keys)
    calls()
    again = resume(misfit, BOX, None, 45, **keys)
    assert (again.fun, again.nfev, calls()) == (first.fun, 45, 1)
    center.write_text("1.0123")
    before = files()
    with pytest.raises(ConfigError, match=r"the objective has changed.*as earlier"):
        resume(misfit, BOX, None, 90, **keys)
    assert (files(), calls()) == (before, 3)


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


def test_a_noisy_objective_is_not_checked(center):
    resume(misfit, BOX, None, 45, noisy=True)
    calls()
    resume(misfit, BOX, None, 45, noisy=True)
    assert calls() == 0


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


def test_a_job_that_goes_on_with_fewer_nodes_evaluates_nothing_again(monkeypatch, center):
    start_job(monkeypatch, 7, 0)
    for nodes, count in ("n[1-3]", 45), ("n1,n3", 0):
        monkeypatch.setenv("SLURM_JOB_NODELIST", nodes)
        resume(misfit, BOX, None, 45)
        assert calls() == count


def test_a_requeued_job_evaluates_nothing_again_unless_something_has_changed(monkeypatch, center):
    for job, restarts, count in (7, 0, 45), (7, 1, 0), (7, 2, 0), (8, 0, 1), (8, 0, 1), (8, 1, 0):
        start_job(monkeypatch, job, restarts)
        resume(misfit, BOX, None, 45)
        assert calls() == count
    center.write_text("2.0\n")
    with pytest.raises(ConfigError, match="the objective has changed"):
        resume(misfit, BOX, None, 45)


def test_a_requeued_job_notices_one_changed_entry_of_large_data(monkeypatch):
    data = np.zeros(300_001)
    start_job(monkeypatch, 7, 0)
    resume(lambda x: misfit(x) + data[1], BOX, None, 18)
    data[1] = 0.5
    start_job(monkeypatch, 7, 1)
    with pytest.raises(ConfigError, match="the objective has changed"):
        resume(lambda x: misfit(x) + data[1], BOX, None, 18)


def test_a_requeued_job_remembers_that_earlier_results_are_outdated(monkeypatch, center):
    minimize(misfit, BOX, None, 90, folder="old")
    center.write_text("2.0\n")
    for restarts in 0, 1:
        start_job(monkeypatch, 7, restarts)
        calls()
        result = resume(misfit, BOX, None, 18, earlier="old")
    assert (calls(), result.fun) == (0, misfit(result.x))


@pytest.mark.parametrize("measured", [{}, {"y": {"value": 2.0}}], ids=["program", "calibration"])
def test_a_program_is_checked_unless_its_job_is_requeued_unchanged(measured, monkeypatch, center):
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
    for job, restarts, count in (7, 0, 5), (7, 1, 0), (8, 0, 1):
        start_job(monkeypatch, job, restarts)
        found.add(minimise(config, SerialCommunicator())["best_f"])
        assert (calls(), len(found)) == (count, 1)
    center.write_text("1.7\n")
    start_job(monkeypatch, 8, 1)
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
        assert run().fun == first.fun
