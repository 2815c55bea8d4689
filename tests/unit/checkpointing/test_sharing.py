"""A folder that several runs write in turn, or that somebody reads while a job runs."""

import errno
import json
import os
import re
import sys
from contextlib import closing

import numpy as np
import pytest

from paropt_hpc import Averager, Checkpointer
from paropt_hpc.checkpointing import checkpointer, rank_files
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.runs import checksums, run_identity


@pytest.fixture(autouse=True)
def one_rank(monkeypatch):
    monkeypatch.setattr(checkpointer, "_all_ranks", SerialCommunicator)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that takes three steps as some command, and returns the count of all."""

    def started(command="train.py --rate 1", element="0"):
        monkeypatch.setattr(sys, "argv", command.split())
        monkeypatch.setattr(sys.modules["__main__"], "__file__", sys.argv[0], raising=False)
        monkeypatch.setenv("SLURM_ARRAY_TASK_ID", element)
        with closing(Checkpointer(tmp_path, minutes=0)) as own:
            count = own.restore(0)
            for _ in range(3):
                own.step(count := count + 1)
        return count

    return started


@pytest.mark.parametrize(
    "other",
    [
        {"command": "tune.py --rate 1"},
        {"command": "elsewhere/train.py --rate 1"},
        {"command": "train.py --rate 2"},
        {"element": "1"},
    ],
    ids=str,
)
def test_the_latest_checkpoint_of_another_run_is_named_and_kept(run, tmp_path, caplog, other):
    assert [run(), run("./train.py --rate 1"), run(**other), run(**other)] == [3, 6, 9, 12]
    (warning,) = (text for text in caplog.messages if "another run" in text)
    assert re.search("`train.py`[a-z ]*, element 0 of a job array", warning)
    assert Checkpointer(tmp_path / "other-run").restore(None) == 6
    run()
    assert [one.name for one in (tmp_path / "other-run").iterdir()] == ["step-00000012"]


def test_a_checkpoint_has_no_argument_and_no_path(run, tmp_path):
    run("/home/somebody/train.py --token made-up-secret")
    files = [one.read_bytes() for one in tmp_path.rglob("*") if one.is_file()]
    assert len(files) == 5
    assert not re.search(b"token|secret|somebody", b"".join(files))


@pytest.mark.parametrize("rate", [1, 2])
def test_the_command_in_an_earlier_manifest_is_compared_but_not_shown(run, tmp_path, caplog, rate):
    run()
    manifest = json.loads((path := tmp_path / "step-00000003/manifest.json").read_text())
    writer = {"command": ["train.py", "--rate", "1"], "places": [os.path.realpath("train.py")]}
    path.write_text(json.dumps(manifest | {"position": {"writer": writer | {"element": "0"}}}))
    assert run(f"train.py --rate {rate}") == 6
    assert ("`train.py` with other arguments" in caplog.text) == (rate == 2)
    assert "--rate" not in caplog.text


@pytest.mark.parametrize("write", ["step", "save"])
@pytest.mark.parametrize(("state", "averagers"), [(None, 0), (None, 1), (0, 0), (0, 1)])
def test_a_reader_is_warned_of_another_run_only_if_it_goes_on(
    run, tmp_path, monkeypatch, caplog, write, state, averagers
):
    run()
    monkeypatch.setattr(sys, "argv", ["plot.py"])
    with closing(Checkpointer(tmp_path, [Averager(SerialCommunicator())] * averagers)) as own:
        assert own.restore(state) == 3
        assert ("another run" in caplog.text) == (state is not None and averagers == 1)
        for _ in range(2):
            own.steps += write == "save"  # without a step, it would be refused
        getattr(own, write)(4)
    assert caplog.text.count("another run") == 1


def test_it_is_also_kept_without_restore_and_without_hard_links(run, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "no links")

    run()
    monkeypatch.setattr(os, "link", refuse)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    with closing(Checkpointer(tmp_path)) as own:
        own.steps = 3
        own.save("other")
    assert Checkpointer(tmp_path / "other-run").restore(None) == 3


def test_only_a_step_or_a_save_writes(run, tmp_path):
    run()
    (tmp_path / ".lock").unlink()
    (tmp_path / ".lock").mkdir()  # not even root can open that
    before = sorted(tmp_path.rglob("*"))
    assert Checkpointer(tmp_path / "missing").restore(None) is None
    with closing(Checkpointer(tmp_path)) as reader:
        assert (reader.restore(None), reader.steps) == (3, 3)
        for write in reader.step, reader.save:
            with pytest.raises(DataError, match="cannot write in"):
                write(4)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("action", ["step", "save"])
@pytest.mark.parametrize(
    ("owner", "name"), [(checksums, "facts_of"), (rank_files.RankFiles, "_read")]
)
def test_a_reader_follows_a_job_that_removes_its_checkpoint(
    tmp_path, monkeypatch, owner, name, action
):
    def overtaken(*arguments):
        monkeypatch.setattr(owner, name, original)
        for _ in range(2):
            getattr(job, action)([2, np.full(3, 2)])
        return original(*arguments)

    original = getattr(owner, name)
    with closing(Checkpointer(tmp_path, minutes=0)) as job:
        job.step([1, np.full(3, 1)])
        monkeypatch.setattr(owner, name, overtaken)
        found = Checkpointer(tmp_path).restore(None)
    value = 1 if (name, action) == ("_read", "step") else 2  # a removed file stays readable
    np.testing.assert_equal(found, [value, np.full(3, value)])


def test_a_reader_reports_real_damage(run, tmp_path):
    run()
    (tmp_path / "step-00000003/rank-00000.npz").unlink()
    with pytest.warns(UserWarning, match="3 is damaged"):
        assert Checkpointer(tmp_path).restore(None) == 2
    (tmp_path / "step-00000002/rank-00000.npz").unlink()
    with pytest.warns(UserWarning, match="damaged"), pytest.raises(DataError, match="all check"):
        Checkpointer(tmp_path).restore(None)


def test_a_reader_does_not_overwrite_what_a_job_has_saved_since(run, tmp_path):
    with closing(Checkpointer(tmp_path)) as late:
        late.restore(0)
        run()
        with pytest.raises(ConfigError, match="call restore or load again"):
            late.save()
        late.save(late.restore(0) + 1)
    assert Checkpointer(tmp_path).restore(None) == 4


def test_a_checkpoint_of_step_0_is_kept_without_restore(tmp_path, monkeypatch):
    for script in "train.py", "tune.py":
        monkeypatch.setattr(sys, "argv", [script])
        with closing(Checkpointer(tmp_path)) as own:
            own.save(script)
    assert list(Checkpointer.read_ranks(tmp_path / "other-run")) == ["train.py"]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"places": ["/moved/a.py", "../a.py"]}, ""),
        ({"places": ["/x/a.py", "../../a.py"]}, ""),
        ({"places": ["/moved/a.py", "../../a.py"]}, "`a.py` in another place"),
        ({"command": ["a.py", "1", "5", "3"]}, "`a.py` with other arguments"),
        ({"command": ["x/b.py", "1", "2", "4"], "places": ["/y/b.py"]}, "`b.py`"),
        ({"element": "6"}, "`a.py`, element 6 of a job array"),
    ],
)
def test_what_sets_another_run_apart_is_named(change, text):
    own = {"command": ["a.py", "1", "2", "3"], "places": ["/x/a.py", "../a.py"], "element": ""}
    assert run_identity.other_run(run_identity.hashed(own | change), own) == text


@pytest.mark.parametrize(
    ("variables", "element"),
    [
        ({"LSB_JOBINDEX": "0", "SGE_TASK_ID": "undefined"}, ""),
        ({"PBS_ARRAY_INDEX": "0", "SGE_TASK_ID": "5"}, "0"),
        ({"LSB_JOBINDEX": "0", "SGE_TASK_ID": "5"}, "5"),
    ],
)
def test_a_writer_has_its_code_and_its_element(tmp_path, monkeypatch, variables, element):
    for name in "SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "LSB_JOBINDEX":
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys, "argv", ["-c", "a", "b"])
    monkeypatch.setattr(sys, "orig_argv", ["python", "-P", "-u", "-c", "train()", "a", "b"])
    writer = run_identity.this_writer(tmp_path)
    assert (writer["command"], writer["element"]) == (["-c", "train()", "a", "b"], element)
