"""Only a command that loads the MPICH from PyPI gets that wheel's workaround."""

import shlex
import shutil
import sys
from pathlib import Path

import pytest

from paropt_hpc.cluster import mpi_plugin
from paropt_hpc.comm import mpich_wheel

SCRIPTS = {
    "plain.sh": 'cd ~/ml  # no conda\nexec python train.py "$@"',
    "own.sh": 'source "$OWN/bin/activate"\nexec python train.py',
    "other.sh": "source /opt/site/venv/bin/activate\nexec python train.py",
    "modules.sh": "if true; then module load mpich; fi\npython train.py",
    "nested.sh": "bash nested.sh\nbash other.sh",
    "second.sh": "python prepare.py\n$MPI/bin/mpirun python train.py",
}


@pytest.fixture
def gets_workaround(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OWN", sys.prefix)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    monkeypatch.setattr(mpich_wheel, "is_used", lambda: True)
    monkeypatch.setattr(mpi_plugin, "find_library", lambda words, files: None)
    for name, text in SCRIPTS.items():
        Path(name).write_text(text)
    Path("tool").write_text(f"#!{sys.executable}\n")

    def gets(line, options="", **environ):
        variables = mpi_plugin.pmi2_variables(shlex.split(line), environ, options.split())
        return mpich_wheel.NETMOD in variables

    return gets


@pytest.mark.parametrize(
    "line",
    [
        "python singularity.py",
        "python x.py --container-size 3 --out /scratch/mpirun-vs-srun --like mpirun other.sh",
        "env DATA=/data/conda numactl --localalloc python x.py conda",
        "./tool --launcher mpiexec",
        "bash plain.sh --launcher mpiexec",
        "bash own.sh",
        "bash -c 'cd source && python x.py mpirun'",
    ],
)
def test_a_program_of_this_environment(gets_workaround, line):
    assert gets_workaround(line)


@pytest.mark.parametrize(
    "line",
    [
        "conda run -n site python x.py",
        "timeout 60 /opt/bin/apptainer exec a.sif python x.py",
        "./image.sif",
        "mpiexec.hydra python x.py",
        "env LD_LIBRARY_PATH=/opt/mpich/lib python x.py",
        "bash -c '. site/bin/activate; python x.py'",
        "bash other.sh",
        "bash modules.sh",
        "bash nested.sh",
        "bash second.sh",
    ],
)
def test_a_command_that_may_load_another_library(gets_workaround, line):
    assert not gets_workaround(line)


def test_another_python_whose_library_is_unknown(gets_workaround):
    Path("python").symlink_to(shutil.which("true"))
    assert not gets_workaround("./python x.py")


def test_a_container_of_srun(gets_workaround):
    assert not gets_workaround("python x.py", "--container-image ubuntu")
    assert not gets_workaround("python x.py", PYXIS_CONTAINER_IMAGE="ubuntu")
    assert gets_workaround("python x.py", "--job-name mpirun --output=a.sif")
