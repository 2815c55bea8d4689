"""A script in the root of a clone imports the source folder, which hides the installation."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import paropt_hpc
from paropt_hpc._util.commit import native_digest

pytestmark = pytest.mark.medium

PACKAGE = Path(paropt_hpc.__file__).parent
SCRIPT = """
import sys
sys.meta_path[:] = [one for one in sys.meta_path if "editable" not in one.__module__]
from paropt_hpc.comm.core import native
from paropt_hpc.kernels import backend
assert backend.__file__.startswith(sys.path[0])
print(backend.name(), bool(native.select()))
"""


@pytest.fixture
def clone(tmp_path):
    clone, installed = tmp_path / "clone", tmp_path / "site/paropt_hpc"
    shutil.copytree(PACKAGE, clone / "paropt_hpc", ignore=shutil.ignore_patterns("*.so", "_abi"))
    (clone / "csrc").mkdir()
    for name in "setup.py", "csrc/sum.hpp":
        (clone / name).touch()
    (clone / "script.py").write_text(SCRIPT)
    installed.mkdir(parents=True)
    for module in *PACKAGE.glob("*.so"), *PACKAGE.glob("_abi"):
        (installed / module.name).symlink_to(module)
    (installed / "_native.sha256").write_text(native_digest(clone))
    return clone


def run(clone, **variables):
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()
    command = [*launcher, "-n", "2", sys.executable, clone / "script.py"]
    env = os.environ | {"PYTHONSAFEPATH": "", "PYTHONPATH": str(clone.parent / "site")} | variables
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=99, check=False)


def test_the_modules_of_the_same_sources_are_used(clone):
    done = run(clone)
    assert done.stdout.count("native") == done.stdout.count("True") == 2, done.stderr
    assert "paropt:" not in done.stderr


@pytest.mark.parametrize("edited", ["setup.py", "csrc/sum.hpp", "csrc/new.cpp"])
def test_otherwise_the_cause_is_named_once(clone, edited):
    (clone / edited).write_text("\n")
    done = run(clone)
    assert done.stdout.count("reference") == done.stdout.count("False") == 2, done.stderr
    assert done.stderr.count("paropt:") == done.stderr.count("hides the installation") == 1


def test_the_error_of_a_forced_backend_names_it_too(clone):
    (clone.parent / "site/paropt_hpc/_native.sha256").unlink()
    assert "is native, but the source folder" in run(clone, PAROPT_BACKEND="native").stderr
