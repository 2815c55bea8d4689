"""Subfolders that keep a checkpoint."""

from lone_checkpoints import alone, restored, save_as_ranks

from paropt_hpc import Checkpointer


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
