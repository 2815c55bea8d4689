"""Settings come back as they were written, and are read as people save them."""

import tomllib

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import RunFolder
from paropt_hpc.settings import Section, to_toml
from paropt_hpc.train import Config, load_config

LEAVES = st.text() | st.integers() | st.floats(allow_nan=False) | st.booleans() | st.dates()
VALUES = st.recursive(
    LEAVES, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=4
)


class Anything(Section):
    table: dict


@pytest.mark.medium
@settings(derandomize=True, deadline=None, max_examples=60)
@given(st.dictionaries(st.text(), VALUES | st.none(), max_size=3))
@example({"höhe": "\x7f\x1b", "🙂": [{"🙂": float("-inf")}], "a\nb": None, "": 'C:\\n"\r\n'})
def test_any_text_comes_back(table):
    written = to_toml(Anything(table=table))
    assert tomllib.loads(written) == {"table": {k: v for k, v in table.items() if v is not None}}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_files_of_other_editors(tmp_path, encoding, newline):
    path = tmp_path / "run.toml"
    path.write_text('[run]\ndir = "höhe"\n[train]\nepochs = 1e2\n', encoding, newline=newline)
    config = load_config(path)
    assert (config.run.dir, repr(config.train.epochs)) == ("höhe", "100")


@pytest.mark.parametrize(
    ("word", "encoding"), [("高さ、幅", "shift_jis"), ("żeliwo", "cp1250"), ("Düse", "cp1252")]
)
def test_another_encoding_is_not_guessed(tmp_path, word, encoding):
    (tmp_path / "run.toml").write_text(f"[run]\n# {word}", encoding)
    for assignments in ([], ["run.resume=true"]):
        with pytest.raises(ConfigError, match=r"line 2: .* save the file as UTF-8$"):
            load_config(tmp_path / "run.toml", assignments)


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("data.options = " + "[" * 5000 + "]" * 5000, "nested 100 deep"),
        ("data.options = " + "[" * 150 + "]" * 150, "nested 100 deep"),
        ("data.options = " + "{a=" * 5000 + "1" + "}" * 5000, "nested 100 deep"),
        ("data.options = {" + "a." * 3000 + "a = 1}", "nested 100 deep"),
        ("data.options." + "a." * 300_000 + "a = 1", "100 (deep|dots)"),
        ("train.epochs = " + "1" * 5000, "300 digits"),
        ("train.lr = -" + "1" * 400, "300 digits"),
        ("train.epochs = 0x" + "f" * 5000, "300 digits"),
    ],
    ids=range(8),
)
def test_settings_past_a_limit(tmp_path, assignment, message):
    path = tmp_path / "run.toml"
    for text, assignments, source in ((assignment, [], "run.toml"), ("", [assignment], "--set ")):
        path.write_text(text)
        with pytest.raises(ConfigError, match=f"{source}.*{message}") as raised:
            load_config(path, assignments)
        assert len(str(raised.value)) < 400


def test_a_huge_file_is_named(tmp_path):
    with (tmp_path / "run.toml").open("wb") as file:
        file.truncate(8 << 30)
    with pytest.raises(ConfigError, match=r"run\.toml has 8,192 MiB"):
        load_config(tmp_path / "run.toml")


def test_a_run_in_the_folder_of_its_settings_keeps_them(tmp_path):
    (tmp_path / "config.toml").write_text("# mine\n")
    for _ in range(2):
        RunFolder(tmp_path, Config(), Config().run).close()
    assert [path.read_text() for path in tmp_path.glob("config.toml.*")] == ["# mine\n"]
