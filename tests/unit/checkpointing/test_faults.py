"""An error or a kill at any file call costs neither a finished checkpoint nor a user's file."""

import errno
import os
import shutil
import sys
from contextlib import closing
from itertools import count

import numpy as np
import pytest
from failing_files import FailingFiles
from faulty_calls import FAULTS, PASSING, contents, fault_at, write_users_files
from lone_checkpoints import alone

from paropt_hpc import Checkpointer
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs import checkpoint_entries

# In a checkpoint that is removed, and under the names of later ones.
USERS = "notes.txt", "step-00000001/notes.txt", "step-00000003/model.pt", "step-00000009/rank.npz"


def job(folder, steps, value):
    """Resume, save `value` after so many steps, and return what was restored."""
    with alone(folder) as checkpointer:
        found = checkpointer.restore(np.zeros(3))
        checkpointer.steps += steps
        checkpointer.save(np.full(3, value))
    return found[0]


@pytest.mark.parametrize(
    ("steps", "script", "fault", "stride"),
    [
        (0, "train.py", "a kill", 9),
        (1, "tune.py", "an error", 19),
        pytest.param(0, "train.py", "a kill", 1, marks=pytest.mark.medium),
        pytest.param(0, "train.py", "a lost reply", 1, marks=pytest.mark.medium),
        *(pytest.param(1, "tune.py", fault, 1, marks=pytest.mark.slow) for fault in FAULTS),
    ],
)
def test_a_fault_at_any_call_of_a_restore_or_a_save(
    tmp_path, monkeypatch, steps, script, fault, stride
):
    monkeypatch.setattr(os, "fsync", lambda _: None)  # which only takes time
    start, folder = tmp_path / "start", tmp_path / "saved"
    monkeypatch.setattr(sys, "argv", ["train.py"])
    job(start, 1, 1)
    job(start, 1, 2)
    users = write_users_files(start, USERS)
    monkeypatch.setattr(sys, "argv", [script])
    for number in count(1, stride):
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(start, folder)
        restored = None
        with fault_at(folder, fault, number) as seen:
            try:
                restored = job(folder, steps, 3)
            except DataError:
                assert fault not in PASSING, number
        (newest,) = Checkpointer.read_ranks(folder)
        assert (restored, newest[0]) in [(2, 3), (None, 2), (None, 3)], number
        assert job(folder, 1, 4) == newest[0], number
        assert contents(folder, USERS) == users, number
        assert not [one for one in folder.glob(".*") if one.name != ".lock"], number
        if steps:
            assert Checkpointer.read_ranks(folder / "other-run")[0][0] == 2, number
        if seen.calls < number:
            break
    assert number > 50


def test_a_folder_of_the_user_is_no_damaged_checkpoint_and_an_empty_one_is(tmp_path):
    write_users_files(tmp_path, ["step-00000009/model.pt"])
    assert job(tmp_path, 9, 1) == 0
    assert job(tmp_path, 0, 2) == 1
    for path in tmp_path.glob("step-00000009.1/*"):
        path.unlink()
    with pytest.warns(UserWarning, match="is damaged"), pytest.raises(DataError, match="all check"):
        job(tmp_path, 1, 3)


def test_the_last_save_is_the_newest_also_if_its_step_is_lower(tmp_path):
    job(tmp_path, 5, 1)
    job(tmp_path, 5, 2)
    job(tmp_path, -8, 3)
    assert job(tmp_path, 0, 3) == 3
    assert Checkpointer.read_ranks(tmp_path / "other-run").steps == 10


@pytest.mark.parametrize("has_saved", [False, True])
def test_a_later_step_of_a_second_checkpointer_is_kept(tmp_path, has_saved):
    job(tmp_path, 5, 1)
    with alone(tmp_path) as first:
        first.restore(np.zeros(3))
        if has_saved:
            first.save()
        job(tmp_path, 5, 2)
        first.save()
    assert Checkpointer.read_ranks(tmp_path / "other-run").steps == 10


def test_a_damaged_later_step_does_not_replace_the_other_run(tmp_path):
    job(tmp_path, 5, 1)
    job(tmp_path, 5, 2)
    (tmp_path / "step-00000010/rank-00000.npz").write_text("damaged")
    with pytest.warns(UserWarning, match="is damaged"):
        assert job(tmp_path, 1, 3) == 1
    assert not (tmp_path / "other-run").exists()


def test_files_that_were_copied_since_restore_are_no_save_of_another_job(tmp_path, monkeypatch):
    monkeypatch.setattr("paropt_hpc.checkpointing.checkpointer._all_ranks", SerialCommunicator)
    job(folder := tmp_path / "saved", 5, 1)
    with closing(Checkpointer(folder)) as checkpointer:
        checkpointer.restore(np.zeros(3))
        shutil.copytree(folder.rename(tmp_path / "old"), folder, copy_function=shutil.copy)
        checkpointer.step(np.full(3, 2))
        checkpointer.save()
    assert Checkpointer.read_ranks(folder).steps == 6


def test_an_unreadable_manifest_is_not_taken_for_a_damaged_one(tmp_path, monkeypatch):
    job(tmp_path, 1, 1)
    FailingFiles(monkeypatch, tmp_path).fail(errno.EACCES, name="manifest")
    with pytest.raises(DataError, match="Permission denied"):
        checkpoint_entries.manifest_of(tmp_path / "step-00000001")
