import errno
import json
import logging
import pkgutil
import shutil
import zlib

import numpy as np
import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError
from paropt_hpc.runs import checkpoint, checksums
from paropt_hpc.runs.checkpoint import Checkpoints, flatten, unflatten


def state_of(step):
    return {
        "params": np.arange(5.0) + step,
        "strategy": {"steps": step, "optimizer": {"velocity": np.full(3, step, np.float32)}},
        "lr": 0.1 * step,
    }


@pytest.fixture
def checkpoints(tmp_path):
    return Checkpoints(tmp_path / "checkpoints", SerialCommunicator(), keep=2)


def assert_same(state, expected):
    got, wanted = flatten(state), flatten(expected)
    assert got.keys() == wanted.keys()
    for name, value in wanted.items():
        assert np.array_equal(got[name], value)
        assert np.asarray(got[name]).dtype == np.asarray(value).dtype


def test_a_state_comes_back_as_it_was(checkpoints):
    checkpoints.save(7, {"epoch": 1, "batch": 3}, {"rank-00000": state_of(7)})
    found = checkpoints.load()
    assert found.step == 7
    assert found.position == {"epoch": 1, "batch": 3}
    assert_same(found.state("rank-00000"), state_of(7))
    assert isinstance(found.state("rank-00000")["strategy"]["steps"], int)


def test_flatten_and_back():
    leaves = ((name, np.asarray(value)) for name, value in flatten(state_of(2)).items())
    assert_same(unflatten(leaves), state_of(2))


def test_parts_with_leaves_that_are_no_arrays(checkpoints):
    state = {"name": "de", "best": None, "recent": [True, False], "big": 1 << 100, "empty": {}}
    state |= {"inf": float("inf"), "deep": {"x": np.zeros(0), "empty": {}}}
    checkpoints.save(1, {}, {"island-00000": state, "island-00001": {"a": 1}})
    found = checkpoints.load()
    assert found.parts == 2
    back = found.state("island-00000")
    assert back["deep"].pop("x").shape == (0,)
    del state["deep"]["x"]
    assert back == state
    assert found.state("island-00001") == {"a": 1}


def test_an_empty_folder_has_no_checkpoint(checkpoints):
    assert checkpoints.load() is None


def steps_in(checkpoints):
    return sorted(checkpoint.saved_steps(checkpoints.folder).values())


def test_the_newest_is_found_and_old_ones_are_deleted(checkpoints):
    for step in (1, 5, 30, 200):
        checkpoints.save(step, {}, {"rank-00000": state_of(step)})
    assert checkpoints.load().step == 200
    assert sorted(path.name for path in checkpoints.folder.iterdir()) == [
        "step-00000030",
        "step-00000200",
    ]


@pytest.mark.parametrize(
    ("options", "steps"), [({}, [30, 200]), ({"keep": 1}, [200]), ({"keep": 4}, [5, 12, 30, 200])]
)
def test_as_many_stay_as_asked(tmp_path, options, steps):
    store = Checkpoints(tmp_path, SerialCommunicator(), **options)
    for number, step in enumerate([1, 5, 12, 30, 200], 1):
        store.save(step, {}, {"part": {"step": step}})
        assert len(steps_in(store)) == min(number, len(steps))
    assert steps_in(store) == steps


def test_a_copy_that_is_being_replaced_counts_only_without_the_new_one(checkpoints, tmp_path):
    final = checkpoints.folder / "step-00000005"
    checkpoints.save(3, {"copy": "earlier"}, {})
    checkpoints.save(5, {"copy": "old"}, {})
    old = shutil.copytree(final, tmp_path / "old")
    checkpoints.save(5, {"copy": "new"}, {})
    old.rename(final.with_suffix(".old"))
    assert checkpoints.load().position == {"copy": "new"}
    shutil.rmtree(final)
    assert checkpoints.load().position == {"copy": "old"}


def test_the_manifest_has_the_size_and_the_checksum_of_each_file(checkpoints):
    lengths = {"a": 7, "b": 300_000, "c": 90}  # the longest fills more than two blocks
    checkpoints.save(4, {}, {name: {"w": np.arange(1.0 * n)} for name, n in lengths.items()})
    found = checkpoints.load()
    contents = {path.name: path.read_bytes() for path in found.folder.glob("*.npz")}
    files = {name: {"bytes": len(one), "crc32": zlib.crc32(one)} for name, one in contents.items()}
    assert json.loads((found.folder / "manifest.json").read_text())["files"] == files
    assert np.array_equal(found.state("b")["w"], np.arange(300_000))
    total = sum(map(len, contents.values()))
    assert checksums.reading_seconds(found.files) == pytest.approx(total / 10e6)


def test_parts_of_a_state_are_chosen_by_their_whole_names():
    state = {"a": {"b": 1, "bc": 2, "d": {"e": 3}}, "f": 4, "g": 5}
    names = "a/b", "a/d", "g"
    assert checkpoint.only(state, iter(names)) == {"a": {"b": 1, "d": {"e": 3}}, "g": 5}
    assert checkpoint.without(state, iter(names)) == {"a": {"bc": 2}, "f": 4}
    merged = checkpoint.merge({"a": {"b": 1, "c": 2}}, {"a": {"c": 3}, "d": 4})
    assert merged == {"a": {"b": 1, "c": 3}, "d": 4}


def test_only_the_first_checkpoint_is_announced(checkpoints, caplog):
    caplog.set_level(logging.INFO, checkpoint.__name__)
    for _ in range(3):
        checkpoints.announce()
    (text,) = caplog.messages
    assert text.startswith(f"first checkpoint in {checkpoints.folder}; ")


def test_the_newest_of_a_long_run_is_found(checkpoints):
    for step in (99_999_998, 99_999_999, 100_000_000):
        checkpoints.save(step, {}, {"rank-00000": state_of(7)})
    assert checkpoints.load().step == 100_000_000
    assert len(list(checkpoints.folder.iterdir())) == 2
    assert steps_in(checkpoints) == [99_999_999, 100_000_000]


def test_a_checkpoint_has_the_versions_of_its_packages(checkpoints):
    checkpoints.save(1, {}, {"rank-00000": state_of(1)})
    found = checkpoints.load()
    assert found.versions["numpy"] == np.__version__
    assert found.updated == ""
    manifest = checkpoints.folder / "step-00000001" / "manifest.json"
    content = json.loads(manifest.read_text())
    content["versions"] |= {"numpy": "1.0", "pigeons": "3"}
    manifest.write_text(json.dumps(content))
    assert checkpoints.load().updated == f"numpy was 1.0 and is {np.__version__}"
    del content["versions"]
    manifest.write_text(json.dumps(content))
    assert checkpoints.load().updated == ""


def flip_a_bit(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


DAMAGE = {
    "flipped": lambda folder: flip_a_bit(folder / "rank-00000.npz"),
    "short": lambda folder: (folder / "rank-00000.npz").write_bytes(b"PK"),
    "missing": lambda folder: (folder / "rank-00000.npz").unlink(),
    "no manifest": lambda folder: (folder / "manifest.json").unlink(),
    "half a manifest": lambda folder: (folder / "manifest.json").write_text('{"version": 1'),
    "a list": lambda folder: (folder / "manifest.json").write_text("[]"),
    "files is a number": lambda folder: (folder / "manifest.json").write_text(
        '{"version": 1, "step": 2, "position": {}, "files": 3}'
    ),
    "an entry is a number": lambda folder: (folder / "manifest.json").write_text(
        '{"version": 1, "step": 2, "position": {}, "files": {"rank-00000.npz": 5}}'
    ),
    "empty manifest": lambda folder: (folder / "manifest.json").write_text("{}"),
}


@pytest.mark.parametrize("damage", DAMAGE.values(), ids=DAMAGE)
def test_a_damaged_checkpoint_is_skipped(checkpoints, damage):
    checkpoints.save(1, {}, {"rank-00000": state_of(1)})
    checkpoints.save(2, {}, {"rank-00000": state_of(2)})
    damage(checkpoints.folder / "step-00000002")
    with pytest.warns(UserWarning, match="step-00000002 is damaged"):
        found = checkpoints.load()
    assert found.step == 1
    assert_same(found.state("rank-00000"), state_of(1))


@pytest.mark.parametrize("part", range(3))
@pytest.mark.parametrize("damage", [flip_a_bit, lambda path: path.unlink()], ids=["bit", "file"])
def test_damage_in_any_file_leads_to_the_newest_whole_checkpoint(tmp_path, part, damage):
    store = Checkpoints(tmp_path, SerialCommunicator(), keep=4)
    for step in 3, 20, 100, 400:
        store.save(step, {}, {f"part-{number}": state_of(step + number) for number in range(3)})
    for step in 100, 400:
        damage(tmp_path / f"step-{step:08d}/part-{part}.npz")
    with pytest.warns(UserWarning, match=rf"is damaged: .*part-{part}\.npz") as caught:
        found = store.load()
    assert (found.step, found.parts) == (20, 3)
    assert_same(found.state("part-1"), state_of(21))
    named = [str(one.message).partition(" is damaged")[0] for one in caught]
    assert named == [f"checkpoint {tmp_path}/step-{step:08d}" for step in (400, 100)]


@pytest.mark.parametrize(("step", "left"), [(25, [20, 25, 500]), (100, [20, 100, 500])])
def test_a_damaged_checkpoint_is_deleted_before_whole_ones(tmp_path, step, left):
    store = Checkpoints(tmp_path, SerialCommunicator(), keep=3)
    for earlier in 3, 20, 100:
        store.save(earlier, {}, {"part": state_of(earlier)})
    flip_a_bit(tmp_path / "step-00000100/part.npz")
    with pytest.warns(UserWarning, match="100 is damaged"):
        store.load()
    store.save(step, {}, {"part": state_of(step)})
    assert steps_in(store) == [3, 20, step]
    store.save(500, {}, {"part": state_of(500)})
    assert steps_in(store) == left


def test_a_later_format_version_is_refused(checkpoints):
    checkpoints.keep = 3
    for step in 1, 2, 3:
        checkpoints.save(step, {}, {"rank-00000": state_of(step)})
    manifest = checkpoints.folder / "step-00000002" / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"version": 99}))
    with pytest.raises(DataError, match="version 99"):
        checkpoints.load()
    with pytest.raises(DataError, match="version 99"):
        checkpoints.save(4, {}, {})
    assert steps_in(checkpoints) == [1, 2, 3]


def test_an_incomplete_checkpoint_is_ignored(checkpoints):
    checkpoints.save(1, {}, {"rank-00000": state_of(1)})
    half = checkpoints.folder / f".step-00000002-{32 * 'a'}.tmp"
    half.mkdir()
    (half / "rank-00000.npz").write_bytes(b"PK")
    assert checkpoints.load().step == 1
    checkpoints.save(2, {}, {"rank-00000": state_of(2)})
    assert checkpoints.load().step == 2
    assert not half.exists()


def test_a_folder_that_cannot_be_written(tmp_path):
    (tmp_path / "file").write_text("")
    checkpoints = Checkpoints(tmp_path / "file" / "in", SerialCommunicator())
    with pytest.raises(DataError, match="cannot create the checkpoint"):
        checkpoints.save(1, {}, {"rank-00000": state_of(1)})


def test_incomplete_checkpoints_are_removed(checkpoints, monkeypatch):
    left = checkpoints.folder / ".step-00000003.tmp"
    left.mkdir(parents=True)
    checkpoints.save(7, {}, {"rank-00000": state_of(7)})
    assert not left.exists()

    def full(path, state):
        path.write_bytes(b"half")
        raise DataError("no space")

    monkeypatch.setattr(checkpoint, "write_npz", full)
    with pytest.raises(DataError, match="no space"):
        checkpoints.save(9, {}, {"rank-00000": state_of(9)})
    assert [path.name for path in checkpoints.folder.iterdir()] == ["step-00000007"]


@pytest.mark.parametrize("failing", ["os.fsync", "pathlib.Path.replace"])
@pytest.mark.parametrize("earlier", ["none", "whole", "damaged"])
def test_a_failed_save_names_an_earlier_checkpoint_only_if_there_is_one(
    tmp_path, monkeypatch, failing, earlier
):
    store = Checkpoints(tmp_path, SerialCommunicator())
    if earlier != "none":
        store.save(1, {}, {"part": {"w": np.ones(3)}})
    if earlier == "damaged":
        (tmp_path / "step-00000001/part.npz").unlink()
        with pytest.warns(UserWarning, match="is damaged"), pytest.raises(DataError, match="all"):
            store.load()
    real = pkgutil.resolve_name(failing)

    def fail(subject, *others):
        if isinstance(subject, int) or subject.is_dir():
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(subject, *others)

    monkeypatch.setattr(failing, fail)
    remark = "the last one stays valid" if earlier == "whole" else "there is no earlier one"
    with pytest.raises(DataError, match=f"No space left on device; {remark}"):
        store.save(2, {}, {"part": {"w": np.ones(3)}})
