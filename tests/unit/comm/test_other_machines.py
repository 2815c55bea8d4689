"""Libraries, launchers and systems that this machine does not have, by stand-ins."""

import ctypes.util
import sys
import threading
from unittest.mock import Mock

import mpi4py
import pytest

from paropt_hpc._util import system_files
from paropt_hpc.comm import SerialCommunicator, launcher
from paropt_hpc.comm.core import message_sizes, native, polling
from paropt_hpc.comm.gpu import aware_mpi
from paropt_hpc.comm.network import emulated_link
from paropt_hpc.comm.network.emulated_link import EmulatedLink
from paropt_hpc.errors import ConfigError

pytestmark = pytest.mark.launching


@pytest.fixture
def mpi(monkeypatch):
    """A running MPICH that only the main thread may call."""
    made = Mock(THREAD_SERIALIZED=2, THREAD_MULTIPLE=3, __file__="MPI.so")
    made.Query_thread.return_value, made.Is_finalized.return_value = 1, False
    made.Get_abi_version.return_value = -1, -1
    made.Get_library_version.return_value = "MPICH Version: 4.2"
    made.COMM_WORLD.handle, made.COMM_WORLD.Get_rank.return_value = native._MPICH_COMM_WORLD, 0
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", made)
    monkeypatch.setitem(vars(mpi4py), "MPI", made)
    return made


@pytest.fixture
def wheel(mpi, monkeypatch):
    """The import of a wheel's modules; tests/wheel installs a real one."""
    monkeypatch.setattr(native, "_ABIS", "json")  # any package that exists
    monkeypatch.setattr(native, "ctypes", Mock())
    monkeypatch.setattr(native, "import_extension", imported := Mock())
    monkeypatch.setattr(native, "is_open_mpi", lambda: "Open MPI" in native.library())
    monkeypatch.setattr(native, "load", lambda: native._from_wheel()[0])
    for name in "_from_wheel", "_announce_fallback":
        monkeypatch.setattr(native, name, getattr(native, name).__wrapped__)
    return imported


def test_a_wheel_takes_the_module_of_the_loaded_library(wheel, mpi):
    assert native.select("auto") is wheel.return_value
    wheel.assert_called_with("_abi.mpich._mpi")
    mpi.COMM_WORLD.handle, mpi.Get_library_version.return_value = 1, "Open MPI v5.0.3"
    native.select("auto")
    wheel.assert_called_with("_abi.openmpi._mpi")


def test_a_wheel_falls_back_on_another_abi(wheel, mpi, capsys):
    mpi.Get_abi_version.return_value = 1, 0
    assert native.select("auto") is None
    assert "the slower Python collectives" in capsys.readouterr().err
    wheel.assert_not_called()


def test_a_wheel_refuses_a_second_library(wheel):
    wheel.return_value.mpi_initialized.return_value = False
    with pytest.raises(ConfigError, match="a second MPI library"):
        native.select("native")


@pytest.mark.parametrize("condition", ["Is_thread_main", "Is_initialized"])
def test_mpi_is_not_driven_where_it_may_not_be_called(mpi, condition):
    getattr(mpi, condition).return_value = False
    assert polling.drive_mpi() == 0
    mpi.COMM_WORLD.Iprobe.assert_not_called()


def test_without_threads_the_caller_sends_over_an_emulated_link(mpi):
    assert (
        emulated_link.send_over(EmulatedLink("1Gbit"), 8, threading.get_ident)
        == threading.get_ident()
    )


def test_the_launcher_beside_python_precedes_that_on_the_path(monkeypatch, tmp_path):
    monkeypatch.delenv("PAROPT_MPIEXEC", raising=False)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv" / "python"))
    monkeypatch.setenv("PATH", str(tmp_path / "system"))
    with pytest.raises(ConfigError, match="mpiexec is not on PATH"):
        launcher.mpiexec()
    for folder in tmp_path / "system", tmp_path / "venv":
        folder.mkdir()
        (folder / "mpiexec").touch(0o755)
        assert launcher.mpiexec() == [str(folder / "mpiexec")]


def test_an_unknown_error_of_mpi4py_is_not_taken_for_a_missing_library(monkeypatch):
    class Broken:
        MPI = property(Mock(side_effect=RuntimeError("out of memory")))

    monkeypatch.setitem(sys.modules, "mpi4py", Broken())
    with pytest.raises(RuntimeError, match="out of memory"):
        launcher.world()
    assert launcher.srun_plugin() is None


def test_independent_tasks_of_slurm_take_different_gpus(monkeypatch):
    monkeypatch.setenv("SLURM_LOCALID", "5")
    assert launcher.local_device(SerialCommunicator(), 4) == 1


def test_one_process_is_its_own_subgroup_and_needs_no_time():
    assert SerialCommunicator().subgroup([0]).choice.seconds("ring", 1000) == 0


def test_a_container_may_hide_devices_and_libraries(monkeypatch):
    hidden = Mock(**{f"{name}.side_effect": PermissionError for name in ("glob", "read_bytes")})
    monkeypatch.setattr(message_sizes, "_DEVICES", hidden)
    monkeypatch.setattr(system_files, "Path", lambda _: hidden)
    assert not message_sizes.uses_fabric()
    assert aware_mpi._loaded("libc") == []


def test_a_variable_of_a_library_is_read_if_it_exists():
    libc = ctypes.util.find_library("c")
    assert aware_mpi._variable(libc, "opterr", 4) == (1).to_bytes(4, sys.byteorder)
    assert aware_mpi._variable(libc, "opal_cuda_support", 1) == b""
