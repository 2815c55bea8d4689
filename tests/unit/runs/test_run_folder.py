import json
import tomllib

import pytest

from paropt_hpc.errors import ConfigError, UsedFolderError, VersionError
from paropt_hpc.runs import RunFolder, read_summary
from paropt_hpc.runs.run_folder import read_metrics
from paropt_hpc.train import Config
from paropt_hpc.train.config import RunConfig


def folder_of(path, config):
    return RunFolder(path, config, config.run)


def test_files_of_a_run(tmp_path):
    folder = folder_of(tmp_path / "a" / "run", Config())
    folder.add_metrics({"epoch": 1})
    folder.add_metrics({"epoch": 2})
    folder.write_summary({"steps": 3})
    lines = (tmp_path / "a" / "run" / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["epoch"] for line in lines] == [1, 2]
    assert read_summary(tmp_path / "a" / "run") == {"steps": 3}
    assert tomllib.loads((tmp_path / "a" / "run" / "config.toml").read_text())["train"]
    assert [path.name for path in (tmp_path / "a" / "run").glob(".*")] == [".lock"]


def test_results_are_not_overwritten_by_default(tmp_path):
    folder_of(tmp_path, Config()).write_summary({"steps": 3})
    with pytest.raises(ConfigError, match="already holds the results"):
        folder_of(tmp_path, Config())
    assert read_summary(tmp_path) == {"steps": 3}
    folder_of(tmp_path, Config(run=RunConfig(overwrite=True)))
    with pytest.raises(ConfigError, match="no finished run"):
        read_summary(tmp_path)


def test_checkpoints_stay_when_a_run_is_resumed(tmp_path):
    saved = tmp_path / "checkpoints" / "step-00000001"
    saved.mkdir(parents=True)
    folder = folder_of(tmp_path, Config(run=RunConfig(resume=True)))  # its metrics were lost
    folder.keep_metrics(3)
    folder.add_metrics({"epoch": 4})
    assert saved.is_dir()
    folder_of(tmp_path, Config(run=RunConfig(overwrite=True)))
    assert not saved.exists()


def test_the_folder_is_unchanged_until_a_resumed_run_continues(tmp_path):
    first = folder_of(tmp_path, Config())
    for epoch in range(1, 6):
        first.add_metrics({"epoch": epoch})
    first.write_summary({"steps": 3})
    settings = (tmp_path / "config.toml").read_text()
    again = folder_of(tmp_path, Config(run=RunConfig(resume=True, seed=5)))
    assert read_summary(tmp_path) == {"steps": 3}
    assert (tmp_path / "config.toml").read_text() == settings
    again.keep_metrics(2)  # it continues
    assert "seed = 5" in (tmp_path / "config.toml").read_text()
    assert not (tmp_path / "summary.json").exists()
    assert (tmp_path / "metrics.jsonl").read_text() == '{"epoch": 1}\n{"epoch": 2}\n'
    assert read_metrics(tmp_path) == [{"epoch": 1}, {"epoch": 2}]


def test_a_folder_that_cannot_be_made(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot write the run folder"):
        folder_of(tmp_path / "file" / "run", Config())


def test_a_damaged_summary(tmp_path):
    (tmp_path / "summary.json").write_text("{")
    with pytest.raises(ConfigError, match="damaged"):
        read_summary(tmp_path)


@pytest.mark.parametrize(
    ("name", "text", "is_refused"),
    [
        ("metrics-0.jsonl", "\n", True),
        ("summary-0.json", "{}", True),
        ("metrics.jsonl", "{}\n", True),
        ("summary.json", "{}", True),
        ("checkpoints/island/step-00000004/part.npz", "", True),
        ("metrics-0.jsonl", "", False),
        ("metrics-3.jsonl", "{}\n", False),
        ("summary-3.json", "{}", False),
    ],
)
def test_a_job_of_an_array_minds_only_its_own_results_and_those_of_all(
    tmp_path, name, text, is_refused
):
    config = Config()
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_text(text)
    if is_refused:
        with pytest.raises(UsedFolderError):
            RunFolder(tmp_path, config, config.run, part=0)
    else:
        folder = RunFolder(tmp_path, config, config.run, part=0)
        folder.write_metrics([{"step": 4}, {"step": 9}])
        folder.write_summary({"steps": 9})
        assert (tmp_path / "metrics-0.jsonl").read_text() == '{"step": 4}\n{"step": 9}\n'
        assert json.loads((tmp_path / "summary-0.json").read_text()) == {"version": 1, "steps": 9}
        assert [one.name for one in tmp_path.glob(".lock*")] == [".lock-0"]


@pytest.mark.parametrize(("taken", "free"), [([], 1), ([1, 2, 4], 3)])
def test_settings_of_the_user_go_to_the_first_free_backup(tmp_path, caplog, taken, free):
    backups = {f"config.toml.~{number}~": f"# {number}" for number in taken}
    for name, text in (backups | {"config.toml": "# mine"}).items():
        (tmp_path / name).write_text(text)
    for _ in range(2):
        folder_of(tmp_path, Config()).close()
    found = {one.name: one.read_text() for one in tmp_path.glob("config.toml.*")}
    assert found == backups | {f"config.toml.~{free}~": "# mine"}
    assert caplog.text.count(f"yours are kept in {tmp_path}/config.toml.~{free}~") == 1


def test_the_summary_of_a_later_release_is_refused_among_others(tmp_path):
    for part, version in enumerate([1, 2, 1]):
        (tmp_path / f"summary-{part}.json").write_text(json.dumps({"version": version}))
    with pytest.raises(VersionError, match=r"summary-1\.json"):
        folder_of(tmp_path, Config(run=RunConfig(overwrite=True)))
