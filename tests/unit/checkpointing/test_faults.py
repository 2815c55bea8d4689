"""An error or a kill at any file call costs neither a finished checkpoint nor a user's file."""

import errno
import os
import shutil
import sys
import tempfile
from contextlib import closing
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from failing_files import FailingFiles
from faulty_calls import FAULTS, LINKS, PASSING, contents, fault_at, files_below, write_users_files
from hypothesis import given, settings
from hypothesis import strategies as st
from lone_checkpoints import alone

from paropt_hpc import Checkpointer
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs import checkpoint_entries

# In a checkpoint that is removed, and under the names of later ones.
USERS = "notes.txt", "step-00000001/notes.txt", "step-00000003/model.pt", "step-00000009/rank.npz"
USERS += "step-00000004/rank-00000.npz", "step-00000001/rank-00001.npz"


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


OUR_FOLDERS = [*(f"step-0000000{step}" for step in (0, 2, 3, 9)), "step-00000003.old", "other-run"]
OUR_FOLDERS += [".step-00000002.tmp", f".step-00000002-{32 * 'a'}.tmp", "other-run/step-00000001"]
OUR_FILES = ["rank-00000.npz", "island-00000.npz", "manifest.json", "periodic-sync.json"]


@settings(max_examples=25, deadline=None)
@given(
    st.sampled_from(list(LINKS)),
    st.sets(st.tuples(st.sampled_from(OUR_FOLDERS), st.sampled_from(OUR_FILES)), max_size=6),
    st.sets(st.sampled_from(OUR_FOLDERS[:-1]), max_size=2),
    st.lists(st.integers(-1, 2), min_size=1, max_size=3),
)
def test_saves_delete_neither_what_links_lead_to_nor_files_of_our_names(kind, names, links, steps):
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        first, second, data = (Path(name, one) for one in ("first", "second", "data"))
        job(first, 1, 1)
        users = [second.joinpath(*one) for one in names] + [data / "rank-00000.npz"]
        for path in users:
            path.parent.mkdir(parents=True, exist_ok=True)
            np.savez(path, index=np.ones(2)) if path.suffix == ".npz" else path.write_text("{}")
        second.mkdir(exist_ok=True)
        for link in (second / one for one in links if not (second / one).exists()):
            link.symlink_to(data)
        LINKS[kind](first / "step-00000001", second / "step-00000001")
        before = files_below(first), [path.read_bytes() for path in users]
        for number, more in enumerate([3, *steps, 1, 1], 1):
            patch.setattr(sys, "argv", [f"run{number}.py"])
            assert job(second, more or 1, number + 1) == number
        assert (files_below(first), [path.read_bytes() for path in users]) == before


def test_an_empty_folder_of_the_user_stays_and_displaces_no_checkpoint(tmp_path):
    job(tmp_path, 1, 1)
    with alone(tmp_path) as own:
        own.restore(None)
        (tmp_path / "step-00000002").mkdir()
        own.steps = 3
        own.save()
    assert len(list(tmp_path.glob("step-*"))) == 3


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
