"""The gallery's calibration in a real simulator."""

import shutil
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.experiments import optimise
from paropt_hpc.metaheuristics.config import load_search


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("ngspice") is None, reason="needs ngspice")
def test_the_parameters_of_a_diode_are_recovered(monkeypatch):
    monkeypatch.chdir(Path(__file__).parents[3] / "examples/diode")
    summary = optimise(load_search(Path("diode.toml")), SerialCommunicator())
    assert summary["reason"] == "target"
    true = {"saturation": 2.5e-9, "ideality": 1.75, "resistance": 0.6}
    assert summary["best"] == pytest.approx(true, rel=0.05)
