"""The pickles of all public classes of a release continue; see make_class_fixtures.py."""

import runpy
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("make_class_fixtures.py")
MAKER = runpy.run_path(str(SCRIPT))
RELEASES = Path(__file__).parents[1] / "fixture" / "releases"
ARCHIVES = sorted(RELEASES.glob("*/classes.tar.xz"))
# They hold threads, modules, pointers, or the handles of MPI or PyTorch.
NEVER_PICKLED = {
    *("Compiled", "Pruner", "GaussianProcess", "Parzen", "Refining", "Prefetch", "Trainer"),
    *("Communicator", "Checkpointer", "GradientCompression", "PeriodicSync"),
}
# Only a GPU can make these, and they are valid in one process.
ON_A_GPU = {"paropt_hpc.kernels.device:DeviceArray", "paropt_hpc.kernels.device:Stream"}

pytestmark = [
    pytest.mark.medium,
    pytest.mark.parametrize("commit", [one.parent.name for one in ARCHIVES]),
    pytest.mark.parametrize("torch", [False, pytest.param(True, marks=pytest.mark.torch)]),
]


def test_every_public_class_has_a_pickle_unless_its_release_has_refused(commit, torch):
    folder = RELEASES / commit
    files, outcomes = MAKER["read"](folder)
    names = {*MAKER["public_classes"](folder, torch=torch).values()} - ON_A_GPU
    assert len(names) > 5
    assert names <= {key.split()[0] for key in outcomes}
    without = {name.partition(":")[2] for name in names - {key.split()[0] for key in files}}
    assert without <= NEVER_PICKLED


def test_they_load_without_a_warning_and_give_the_values_of_their_release(shared_job, torch):
    shared_job("classes", SCRIPT, "check-torch" if torch else "check", RELEASES / "COMMIT")
