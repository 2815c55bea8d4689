"""Subfolders that keep a checkpoint."""

import pytest
from lone_checkpoints import alone, restored, save_as_ranks

from paropt_hpc import Checkpointer
from paropt_hpc.checkpointing import retention


def test_a_writer_removes_what_a_kill_has_left_and_nothing_else(tmp_path):
    for name in "kept-step-00000001", "kept-step-00000001-2", "other-run":
        (tmp_path / f".{name}-{'a' * 32}/new").mkdir(parents=True)
    (tmp_path / ".kept-step-notes").mkdir()
    with alone(tmp_path) as own:
        own.save(0)
    assert [one.name for one in tmp_path.glob(".*") if one.is_dir()] == [".kept-step-notes"]


def test_a_resume_names_the_newest_kept_folder(tmp_path, capsys):
    save_as_ranks(tmp_path, [0])
    for name in "00000001", "00000001-2", "00000001-10", "notes":
        (tmp_path / f"kept-step-{name}").mkdir()
    restored(tmp_path, 0)
    assert f"{tmp_path}/kept-step-00000001-10 or of 2 older" in capsys.readouterr().err


def test_a_run_inside_a_kept_folder_does_not_lose_it(tmp_path):
    save_as_ranks(kept := tmp_path / "kept-step-00000001", [7])
    with alone(kept) as own:
        own.restore(0)
        for _ in range(3):
            own.step(0)
            own.save()
    assert list(Checkpointer.read_ranks(kept / kept.name)) == [7]


@pytest.mark.parametrize(
    ("names", "end"),
    [
        (["00000004"], "00000004"),
        (["00000004-2", "00000004"], "00000004-2 or of 1 older kept-step folder(s)"),
        (["00000004-7", "100000000", "99999999"], "100000000 or of 2 older kept-step folder(s)"),
    ],
)
def test_the_step_counts_before_the_number_of_a_copy(tmp_path, names, end):
    for name in names:
        (tmp_path / f"kept-step-{name}").mkdir()
    assert retention.mention(tmp_path).endswith(f"a copy of {tmp_path}/kept-step-{end}")


def test_each_checkpoint_of_a_step_is_kept_once(tmp_path):
    found = retention.FoundCheckpoint(40, None, "manifest", ["manifest"], 0, None)
    for text in "first", "second", "third", "second":
        (tmp_path / "manifest").unlink(missing_ok=True)
        (tmp_path / "manifest").write_text(text)
        retention.keep(tmp_path, found, retention.lasting_subfolder(tmp_path, found))
    kept = {one.parent.name: one.read_text() for one in tmp_path.glob("*/manifest")}
    name = "kept-step-00000040"
    assert kept == {name: "first", f"{name}-2": "second", f"{name}-3": "third"}
    assert retention.lasting_subfolder(tmp_path, found) == f"{name}-2"
    lasting = [retention.is_lasting(tmp_path / f"{name}-2", step) for step in (2, 40, 41)]
    assert lasting == [False, True, False]


def test_redistributed_states_are_kept_and_their_place_is_named(tmp_path, capsys):
    save_as_ranks(tmp_path, [5, 9, 7])
    with alone(tmp_path) as own:
        assert (own.restore(0, sum), own.saved_ranks) == (21, 3)
        own.save()
    kept = tmp_path / "kept-step-00000001"
    assert f"the states of 3 rank(s) stay in {kept}\n" in capsys.readouterr().err
    assert list(Checkpointer.read_ranks(kept)) == [5, 9, 7]
