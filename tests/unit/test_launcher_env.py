"""All users of the table of launchers read the same variables."""

import pytest

from paropt_hpc._util import launcher_env
from paropt_hpc.comm import launcher
from paropt_hpc.metaheuristics.objectives.environment import without_launcher
from paropt_hpc.torch.backend.launcher import ranks

JSRUN = {"RANK": "5", "SIZE": "8", "LOCAL_RANK": "1", "LOCAL_SIZE": "4"}
JSRUN = {f"JSM_NAMESPACE_{name}": value for name, value in JSRUN.items()}
PALS = {"PALS_RANKID": "5", "PALS_LOCAL_RANKID": "1", "PALS_LOCAL_SIZE": "4"}


@pytest.mark.parametrize("environ", [JSRUN, PALS | {"PMI_RANK": "5", "PMI_SIZE": "8"}])
def test_a_launcher_that_tells_everything(environ):
    assert [*ranks(environ).values()] == ["5", "8", "1", "4"]
    assert (launcher_env.rank(environ) or 0, launcher_env.least_size(environ)[0]) == (5, 8)
    assert launcher_env.find(without_launcher(environ)) is None


@pytest.mark.parametrize("environ", [PALS, {"PMIX_RANK": "5"}])
def test_a_missing_size_is_not_guessed(environ):
    environ = environ | {"SLURM_PROCID": "0"}
    assert ranks(environ) == {}
    assert launcher_env.find(environ).size == ""
    assert launcher_env.rank(environ) == 5


@pytest.mark.parametrize(
    ("library", "plugin"),
    [
        ("MPI VERSION : CRAY MPICH version 8.1.28.29 (ANL base 3.4a2)", "cray_shasta"),
        ("Intel(R) MPI Library 2021.16 for Linux* OS", "pmi2"),
    ],
)
def test_the_plugin_of_srun(monkeypatch, library, plugin):
    monkeypatch.setattr(launcher.native, "library", lambda: library)
    assert launcher.srun_plugin() == plugin
