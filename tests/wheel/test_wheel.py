"""The manylinux wheel, in new environments that have no compiler on PATH.

`make test-wheel` runs this on the wheel in dist/; the variable WHEEL names another one.
"""

import os
import re
import subprocess
import sys
import sysconfig
import venv
import zipfile
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(1800)  # PyTorch is a large download

HERE = Path(__file__).parent
DEBIAN_LIBRARIES = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH"))
OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_plm_rsh_agent": "/bin/false",  # it looks for ssh on PATH even on one machine
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}
NOTICE = "the slower Python collectives are used"
PAROPT_WITH_UNKNOWN_MPI = """
from mpi4py import MPI
MPI.Get_library_version = lambda: "Other MPI 1.0"
from paropt_hpc.comm.core import native
native._loaded_family = lambda: ""
from paropt_hpc.cli import main
main()
"""


@dataclass
class Environment:
    folder: Path
    variables: dict[str, str]
    mpiexec: str = "mpiexec"

    def run(self, *command: str | Path, ranks: int = 0, fails: bool = False, **more: str) -> str:
        """Return all output of a command, with single spaces."""
        done = subprocess.run(
            [self.mpiexec, "-n", str(ranks), *command] if ranks else command,
            cwd=self.folder,
            env=self.variables | more,
            capture_output=True,
            text=True,
            check=False,
        )
        assert bool(done.returncode) == fails, done.stdout + done.stderr
        return " ".join((done.stdout + done.stderr).split())

    def install(self, *packages: str | Path) -> None:
        pip = [sys.executable, "-m", "pip", "--python", self.folder / "bin/python"]
        self.run(*pip, "install", "--only-binary=:all:", "--no-compile", *packages)


def installed(folder: Path, *packages: str | Path) -> Environment:
    venv.create(folder, symlinks=True)
    dropped = ("PAROPT_", "PYTHON", "MPI4PY_", "OMP_")
    variables = {name: value for name, value in os.environ.items() if not name.startswith(dropped)}
    variables |= OPEN_MPI | {"PATH": str(folder / "bin"), "COLUMNS": "400", "OMP_NUM_THREADS": "1"}
    environment = Environment(folder, variables)
    environment.install(*packages)
    return environment


@pytest.fixture(scope="module")
def wheel() -> Path:
    if named := os.environ.get("WHEEL"):
        return Path(named).resolve()
    (found,) = HERE.parents[1].glob("dist/*manylinux*.whl")
    return found


@pytest.fixture(scope="module")
def bare(tmp_path_factory: pytest.TempPathFactory, wheel: Path) -> Environment:
    return installed(tmp_path_factory.mktemp("bare"), wheel)


@pytest.fixture(scope="module")
def mpich(tmp_path_factory: pytest.TempPathFactory, wheel: Path) -> Environment:
    return installed(tmp_path_factory.mktemp("mpich"), wheel, "mpich")


@pytest.fixture
def openmpi(tmp_path: Path, wheel: Path) -> Environment:
    return installed(tmp_path, wheel, "openmpi")


@pytest.fixture
def debian_mpich(bare: Environment, tmp_path: Path) -> Environment:
    # The wheels of mpi4py look for the name that MPICH has everywhere else.
    (library := tmp_path / "libmpi.so.12").symlink_to(DEBIAN_LIBRARIES / "libmpich.so.12")
    return with_debian(bare, "mpich", library)


@pytest.fixture
def debian_openmpi(bare: Environment) -> Environment:
    return with_debian(bare, "openmpi", DEBIAN_LIBRARIES / "libmpi.so.40")


def with_debian(bare: Environment, name: str, library: Path) -> Environment:
    if not (mpiexec := Path(f"/usr/bin/mpiexec.{name}")).exists():
        pytest.skip("needs Debian's MPI libraries: .ci/packages test-wheel")
    chosen = {"MPI4PY_LIBMPI": str(library), "LD_LIBRARY_PATH": str(library.parent)}
    return replace(bare, variables=bare.variables | chosen, mpiexec=str(mpiexec))


@pytest.fixture(scope="module")
def with_torch(mpich: Environment) -> Environment:
    mpich.install("torch==2.16.0", "numba")
    return mpich


def test_it_has_both_abis_and_no_mpi_library(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        binaries = {name.partition(".")[0] for name in archive.namelist() if ".so" in name}
    expected = ["_native", "_cuda", "_abi/mpich/_mpi", "_abi/openmpi/_mpi", "_openmp/libgomp"]
    assert binaries == {f"paropt_hpc/{name}" for name in expected}


def test_it_is_small_and_has_the_notices_of_both_runtimes(wheel: Path) -> None:
    assert wheel.stat().st_size < 50e6
    with zipfile.ZipFile(wheel) as archive:
        assert b"NVIDIA" in archive.read("paropt_hpc/_cuda.NOTICE")
        assert b"GCC" in archive.read("paropt_hpc/_openmp/NOTICE")


def test_cuda_imports_without_a_gpu(bare: Environment) -> None:
    script = "from paropt_hpc import _cuda; print(_cuda.device_count())"
    assert bare.run("python", "-c", script, CUDA_VISIBLE_DEVICES="") == "0"


@pytest.mark.parametrize("library", ["mpich", "openmpi", "debian_mpich", "debian_openmpi"])
def test_native_collectives(request: pytest.FixtureRequest, library: str) -> None:
    environment = request.getfixturevalue(library)
    family = "MPICH" if library.endswith("mpich") else "Open MPI"
    assert f"native, built with {family}" in environment.run("paropt", "info")
    output = environment.run("paropt", "selftest", ranks=2, PAROPT_BACKEND="native")
    assert "allreduce shared" in output


def test_without_mpi(bare: Environment) -> None:
    hidden = {"MPI4PY_LIBMPI": str(bare.folder / "lib")}  # the machine may have a library
    output = bare.run("paropt", "info", **hidden)
    assert "none without an MPI library" in output
    assert re.search(r"CPU kernels\W+native", output)
    assert NOTICE not in bare.run("paropt", "selftest", **hidden)


def test_an_unknown_library_gets_the_python_collectives_and_one_notice(mpich: Environment) -> None:
    paropt = ["python", "-c", PAROPT_WITH_UNKNOWN_MPI]
    output = mpich.run(*paropt, "selftest", ranks=2)
    assert output.count(NOTICE) == 1
    assert "allreduce ring" in output
    assert "do not fit Other MPI 1.0" in mpich.run(*paropt, "info")
    assert NOTICE not in mpich.run(*paropt, "info", ranks=2, PAROPT_BACKEND="reference")
    refusal = mpich.run(*paropt, "selftest", ranks=2, fails=True, PAROPT_BACKEND="native")
    assert "backend is 'native', but this wheel's" in refusal


def test_a_vendors_name_for_a_known_abi_does_not_matter(mpich: Environment) -> None:
    script = PAROPT_WITH_UNKNOWN_MPI.replace('native._loaded_family = lambda: ""', "")
    assert "native, built with MPICH" in mpich.run("python", "-c", script, "info", ranks=2)


def test_a_library_without_the_symbols_of_its_abi_is_not_called(mpich: Environment) -> None:
    script = PAROPT_WITH_UNKNOWN_MPI.replace('lambda: ""', 'lambda: "Open MPI"')
    output = mpich.run("python", "-c", script, "info", ranks=2)
    assert output.count(NOTICE) == 1
    assert "undefined symbol" in output


def test_threads_sleep_while_they_wait_if_ranks_share_cores(bare: Environment) -> None:
    script = "from paropt_hpc.kernels import backend; backend.native_module()"
    crowded = {"OMP_DISPLAY_ENV": "verbose", "MPI_LOCALNRANKS": "9999"}
    assert "GOMP_SPINCOUNT = '0'" in bare.run("python", "-c", script, **crowded)


@pytest.mark.parametrize("first", ["torch", "numba", "kernels", "bundled"])
def test_beside_torch_and_numba(with_torch: Environment, first: str) -> None:
    threads = {"OMP_NUM_THREADS": "2", "NUMBA_NUM_THREADS": "2", "NUMBA_THREADING_LAYER": "omp"}
    with_torch.run("python", HERE / "openmp_users.py", first, **threads)


def test_the_torch_backend(with_torch: Environment) -> None:
    script = """
import torch, torch.distributed as dist
dist.init_process_group("paropt")
dist.all_reduce(values := torch.ones(1000))
assert values.sum() == 2000
dist.destroy_process_group()
"""
    with_torch.run("python", "-c", script, ranks=2, PAROPT_BACKEND="native")
