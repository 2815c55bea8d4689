"""The wheel under torchrun, outside the checkout and without an MPI library."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

RANKS = max(2, *map(int, (os.environ.get("NP") or "2").split()))
SCRIPT = Path(__file__).with_name("any_launcher.py").read_text()


@pytest.fixture
def site(tmp_path):
    """Install the wheel that make has built, or the one in the folder WHEELS."""
    wheels = list(Path(os.environ.get("WHEELS") or f"{sys.prefix}/dist").glob("*.whl"))
    if not wheels:
        pytest.skip("there is no wheel; run make build")
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-index", "--no-compile"]
    subprocess.run([*install, "--target", tmp_path / "site", *wheels], check=True, timeout=120)
    return tmp_path / "site"


@pytest.mark.slow
def test_the_same_bits_as_over_mpi(site, start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(site))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    done = start(SCRIPT, RANKS, arguments=["paropt"], timeout=240)
    assert done.returncode == 0, done.stderr

    monkeypatch.setenv("MPI4PY_LIBMPI", str(tmp_path / "no-libmpi.so"))
    if find_spec("mpi4py._mpiabi"):  # else it is linked to its library
        assert "cannot load MPI library" in start("from mpi4py import MPI").stderr
    options = f"--standalone --local-addr 127.0.0.1 --nproc-per-node {RANKS} --no-python"
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options.split()]
    done = start(SCRIPT, launcher=torchrun, arguments=["gloo"], timeout=240)
    assert done.returncode == 0, done.stderr

    for rank in range(RANKS):
        mpi, gloo = (torch.load(f"{backend}/{rank}.pt") for backend in ("paropt", "gloo"))
        assert (mpi["mpi"], gloo["mpi"]) == (True, False)
        assert Path(gloo["package"]).is_relative_to(site)
        assert gloo["results"]["default"]["bytes"] > 0
        # Both rounds reduce a flag of 4 bytes, which MPI and gloo pass through different ranks.
        sent = [one["results"]["sparse"].pop("bytes") for one in (mpi, gloo)]
        assert abs(sent[0] - sent[1]) <= 2 * 4 * (RANKS - 2)
        torch.testing.assert_close(gloo["results"], mpi["results"], rtol=0, atol=0)
