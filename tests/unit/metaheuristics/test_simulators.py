"""The gallery's calibrations in real simulators."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from scipy.optimize import curve_fit

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.experiments.optimise import optimise
from paropt_hpc.metaheuristics.settings.config import load_search

EXAMPLES = Path(__file__).parents[3] / "examples"


def check(summary, values, covariance):
    errors = np.sqrt(np.diag(covariance))
    assert (np.abs([*summary["best"].values()] - values) < 0.2 * errors).all()
    assert [*summary["fit"]["standard_errors"].values()] == pytest.approx(errors, rel=0.05)
    assert (summary["reason"], summary["fit"]["warnings"]) == ("convergence", [])


@pytest.mark.medium
@pytest.mark.skipif(shutil.which("ngspice") is None, reason="needs ngspice")
def test_the_parameters_of_a_diode_are_recovered(monkeypatch):
    def voltage(current, nanoampere, ideality, resistance):
        return ideality * 0.02586492 * np.log1p(1e9 * current / nanoampere) + resistance * current

    monkeypatch.chdir(EXAMPLES / "diode")
    summary = optimise(load_search(Path("diode.toml")), SerialCommunicator())
    true = {"saturation": 2.5e-9, "ideality": 1.75, "resistance": 0.6}
    assert summary["best"] == pytest.approx(true, rel=0.01)
    assert summary["evaluations"] <= 50
    values, covariance = curve_fit(voltage, *np.loadtxt("curve.csv", delimiter=",", skiprows=2).T)
    units = np.array([1e-9, 1, 1])
    check(summary, values * units, covariance * np.outer(units, units))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("ccx") is None, reason="needs calculix-ccx")
def test_the_constants_of_a_metal_are_recovered(monkeypatch):
    monkeypatch.chdir(EXAMPLES / "cantilever")
    config = load_search(Path("cantilever.toml"))
    summary = optimise(config, SerialCommunicator())
    true = np.array([70e3, 2.7e-9, 180, 600])
    assert [*summary["best"].values()] == pytest.approx(true, rel=0.01)
    assert summary["evaluations"] <= 80
    program = config.build_objective()[0].function
    y, sigma = program.measurements.values, program.measurements.uncertainties
    shares, covariance = curve_fit(
        lambda _, *shares: program.simulate(true * shares), None, y, np.ones(4), sigma, True,
        method="trf", diff_step=5e-4, xtol=1e-5,
    )  # fmt: skip
    check(summary, shares * true, covariance * np.outer(true, true))
