"""A single process works although starting the MPI library would end it."""

import pytest

pytestmark = pytest.mark.launching

# As Open MPI does in MPI_Init if its daemon is not installed.
ABORTS = """
import os, sys
sys.stderr.write("[host:1] [[INVALID],INVALID] ORTE_ERROR_LOG: A system-required executable is "
                 "missing in file ess.c at line 572\\n-------\\nSorry!\\n")
os._exit(1)
"""
WORLD = "from paropt_hpc import comm\nprint(comm.world())\n"


@pytest.fixture
def library(tmp_path):
    """Return a function that puts an mpi4py with this module MPI before the real one."""

    def install(source):
        package = tmp_path / "site" / "mpi4py"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text("class rc:\n    initialize = True\n")
        (package / "MPI.py").write_text(source)
        return {"PYTHONPATH": str(package.parent)}

    return install


@pytest.mark.medium
def test_info_names_the_defect_and_its_remedy(run_python, library):
    done = run_python("from paropt_hpc.cli import main\nmain(['info'])", **library(ABORTS))
    assert done.returncode == 0, done.stderr
    said = " ".join(done.stdout.split())
    assert "cannot start" in said
    assert "(A system-required executable is missing)" in said
    assert "apt-get install openmpi-bin" in said
    assert done.stderr == ""


@pytest.mark.medium
def test_a_search_and_a_training_run(run_python, library):
    script = """
import paropt_hpc
from paropt_hpc import comm, train
print(paropt_hpc.minimize(lambda x: (x[0] - 1) ** 2, [(-3, 3)]).x[0].round(2))
print(train.train(train.Config.model_validate({"train": {"epochs": 1}}), comm.world()).steps > 0)
"""
    done = run_python(script, **library(ABORTS))
    assert done.stdout.split() == ["1.0", "True"], done.stderr


@pytest.mark.medium
def test_a_start_that_hangs_is_given_up(run_python, library):
    hurry = "import paropt_hpc._util.mpi_import as guard\nguard.TRIAL_SECONDS = 0.3\n"
    done = run_python(hurry + WORLD, **library("import time\ntime.sleep(100)"))
    assert done.stdout == "<SerialCommunicator rank 0 of 1>\n"


@pytest.mark.medium
@pytest.mark.parametrize("variable", ["PMI_RANK", "PMIX_RANK", "PMI_FD", "ALPS_APP_PE"])
def test_under_a_launcher_only_the_rank_itself_starts_mpi(run_python, library, variable):
    done = run_python(WORLD, **library(ABORTS), **{variable: "0"})
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.count("A system-required executable") == 1


@pytest.mark.medium
def test_a_batch_script_is_a_single_process(run_python, library):
    done = run_python(WORLD, **library(ABORTS), SLURM_PROCID="0", SLURM_NTASKS="8")
    assert done.stdout == "<SerialCommunicator rank 0 of 1>\n"


def test_no_trial_if_the_import_does_not_start_mpi(run_python, library):
    script = "import paropt_hpc, mpi4py\nmpi4py.rc.initialize = False\nimport mpi4py.MPI"
    assert run_python(script, **library(ABORTS)).stderr.startswith("[host:1]")
