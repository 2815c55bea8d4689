"""Which network is assumed, by a host's RDMA ports and the library's variables."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from paropt_hpc.cluster import installation
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.comm.core import message_sizes, native

SITE = "MPICH Device:\tch4:ucx ofi\n"
WHEEL = f"{SITE}MPICH Custom Information:\thttps://pypi.org/p/mpich/5.0.2/"
OFI = {"MPIR_CVAR_CH4_NETMOD": "ofi"}
BTL = {"OMPI_MCA_btl": "self,vader,tcp"}


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Return a function that gives this host a library, variables, and ports with their rates."""
    monkeypatch.setattr(message_sizes, "_DEVICES", tmp_path)
    for name in (*OFI, *BTL, "OMPI_MCA_pml", "FI_PROVIDER", "PAROPT_SKIP_ZEROS"):
        monkeypatch.delenv(name, raising=False)

    def make(library=SITE, variables=(), state="4: ACTIVE", **rates):
        mpi = SimpleNamespace(Get_library_version=lambda: library)
        patch.setitem(sys.modules, "mpi4py", SimpleNamespace(MPI=mpi))
        patch.setitem(sys.modules, "mpi4py.MPI", mpi)
        monkeypatch.setattr(native, "is_open_mpi", lambda: library == "Open MPI")
        for name, value in dict(variables).items():
            monkeypatch.setenv(name, value)
        for name, rate in rates.items():
            (port := tmp_path / "infiniband" / name / "ports/1").mkdir(parents=True)
            (port / "state").write_text(f"{state}\n")
            if rate is not None:
                (port / "rate").write_text(f"{rate}\n")

    with monkeypatch.context() as patch:
        yield make


@pytest.mark.parametrize(
    ("rate", "is_fabric", "reason"),
    [
        ("2.5 Gb/sec (1X SDR)", False, "mlx5_0:1 (2.5 Gbit/s) is below 25 Gbit/s"),
        ("20 Gb/sec (4X DDR)", False, "below 25"),
        ("25 Gb/sec (1X EDR)", True, "mlx5_0:1 (25 Gbit/s) is active"),
        ("200 Gb/sec (4X HDR)", True, "200 Gbit/s"),
        ("0 Gb/sec", True, "unknown rate"),
        ("invalid", True, "unknown rate"),
        (None, True, "unknown rate"),
    ],
)
def test_a_slow_port_is_no_fabric(host, rate, is_fabric, reason):
    host(mlx5_0=rate)
    assert message_sizes.uses_fabric() == is_fabric
    assert reason in message_sizes.assumed_network().reason


def test_the_fastest_active_port_counts(host, tmp_path):
    host(state="1: DOWN", mlx5_0="200 Gb/sec")
    assert message_sizes.active_ports() == []
    host(irdma0="10 Gb/sec")
    assert not message_sizes.uses_fabric()
    (tmp_path / "cxi/cxi0").mkdir(parents=True)
    assert message_sizes.active_ports() == [("irdma0:1", 10), ("cxi0", None)]
    assert message_sizes.uses_fabric()


@pytest.mark.parametrize(
    ("library", "variables", "device", "is_fabric"),
    [
        (WHEEL, {}, "mlx5_0", True),
        (WHEEL, OFI, "mlx5_0", False),
        (WHEEL, OFI | {"FI_PROVIDER": "verbs;ofi_rxm"}, "mlx5_0", True),
        (WHEEL, OFI | {"FI_PROVIDER": "^shm"}, "mlx5_0", False),
        (WHEEL, OFI, "efa_0", True),
        (WHEEL, OFI | {"FI_PROVIDER": "tcp"}, "efa_0", False),
        (WHEEL, BTL, "mlx5_0", True),
        (SITE, OFI, "mlx5_0", True),
        ("Open MPI", OFI, "mlx5_0", True),
        ("Open MPI", BTL, "mlx5_0", False),
        ("Open MPI", BTL | {"OMPI_MCA_pml": "ob1"}, "mlx5_0", False),
        ("Open MPI", BTL | {"OMPI_MCA_pml": "^ucx"}, "mlx5_0", False),
        ("Open MPI", BTL | {"OMPI_MCA_pml": "ucx"}, "mlx5_0", True),
        ("Open MPI", BTL | {"OMPI_MCA_pml": "cm"}, "hfi1_0", True),
    ],
)
def test_a_port_that_is_known_to_be_unused_is_no_fabric(
    host, library, variables, device, is_fabric
):
    host(library, variables, **{device: "100 Gb/sec"})
    assert message_sizes.uses_fabric() == is_fabric


def test_info_says_which_network_it_assumes_and_why(host):
    def said():
        return installation._network(SerialCommunicator(), ["n1"]).value

    assert said() == "assumed to be TCP, because no RDMA port is active"
    host(WHEEL, mlx5_0="100 Gb/sec")
    assert said().endswith("an RDMA fabric, because the port mlx5_0:1 (100 Gbit/s) is active")
    host(WHEEL, OFI | {"PAROPT_SKIP_ZEROS": "always"})
    assert "TCP, because PyPI's MPICH" in said()
    assert "PAROPT_SKIP_ZEROS=always" in said()


def test_listing_the_ports_starts_no_mpi():
    code = f"import sys, {message_sizes.__name__} as m; m.active_ports(); print(*sys.modules)"
    assert "mpi4py.MPI" not in subprocess.check_output([sys.executable, "-c", code], text=True)
