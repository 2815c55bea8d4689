"""Input decks reach the program, and the files of the user stay as they are."""

import json
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.errors import Fatal
from paropt_hpc.metaheuristics.objectives.evaluation import Scalar, Status
from paropt_hpc.metaheuristics.objectives.evaluation_number import numbered
from paropt_hpc.metaheuristics.objectives.programs import backups
from paropt_hpc.metaheuristics.objectives.programs.program import Program
from paropt_hpc.metaheuristics.objectives.programs.template import Template, placeholder_values

ROW = np.array([0.25])
VALUES = placeholder_values({"x": 0.25, "n": 1, "v": np.array([1, 2]), "soil.k": "{x}", "höhe": 3})
FILES = {
    "deck.txt": "rate 0.77",
    "result.txt": "0.88",
    "deck.in": "rate {x0}",
    "case/system/dict": "a { b {x0}; }",
    "case/mesh": "{x0} 7",
    "case/result.txt": "0.99",
    "case/run": '#!/bin/sh\ncd "$(dirname "$0")"; cat system/dict > result.txt; touch new',
    "sim.sh": 'echo "misfit $1"; echo "done in 3 s"',
}


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    Path("case/run").chmod(0o555)
    return tmp_path


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ('{"a": {"b": {x}}}', '{"a": {"b": 0.25}}'),
        ("{print $1 * {x:.1e}} {}", "{print $1 * 2.5e-01} {}"),
        ("x={x}; ${x} ${HOME}", "x=0.25; ${x} ${HOME}"),
        ("{x: {x}, n: 1} {n: 1}", "{x: 0.25, n: 1} {n: 1}"),
        ("{v} {v[1]:03d} {soil.k} {höhe}", "1 2 002 {x} 3"),
    ],
)
@pytest.mark.parametrize("doubled", [False, True])
def test_only_known_names_are_replaced(text, filled, doubled):
    assert Template(text, VALUES, doubled=doubled).fill(VALUES) == filled


@given(st.lists(st.sampled_from(["{{", "}}", "{x}", "{x:.{n}f}", "{n: d}", "{x!s}", *'x$" \n'])))
def test_format_strings_keep_their_meaning(parts):
    text = "".join(parts)
    assert Template(text, VALUES, doubled=True).fill(VALUES) == text.format_map(VALUES)


@given(st.recursive(st.just("X"), lambda inner: st.dictionaries(st.text("xn:"), inner, max_size=2)))
def test_any_json_keeps_its_braces(value):
    text = json.dumps(value)
    template = Template(text.replace('"X"', "{x}"), VALUES, doubled=True)
    assert template.fill(VALUES) == text.replace('"X"', "0.25")


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("cat deck.txt", {"inputs": {"deck.txt": "{x0}"}}),
        ("cat ./deck.txt", {"templates": {"deck.txt": "deck.in"}}),
        ("cat deck.in", {"templates": {"deck.txt": "deck.in"}}),
        ("cp deck.in result.txt", {"templates": ["deck.in"], "output": "result.txt"}),
        (
            "dd if=deck.in of=./case/result.txt",
            {"templates": "deck.in", "output": "case/result.txt"},
        ),
        ("sh -c 'echo {x0} | tee $1' -o result.txt", {}),
        ("case/run", {"templates": ["case"], "output": "case/result.txt"}),
        ("case/run", {"links": "case", "templates": "case/system", "output": "case/result.txt"}),
        (
            "./run",
            {"copies": {".": "case"}, "templates": "case/system/dict", "output": "result.txt"},
        ),
        ("sh -c 'sh sim.sh {x0} | grep misfit'", {}),
        ("sh -c 'true && sh sim.sh {x0} > result.txt; head -1 result.txt'", {}),
        ("sh -c 'sed s/0.77/{x0}/ < deck.txt'", {}),
        ("sh -c '(sleep 0.05; echo {x0}) & echo 1'", {}),
        ("awk 'BEGIN {if (1 > 0) {print {x0}}}'", {}),
        ("echo '|' \\> {x0}", {}),
    ],
)
def test_an_evaluation_has_its_own_files(home, command, options):
    assert Program(command, **options)(ROW) == 0.25
    assert {str(path): path.read_text() for path in Path().rglob("*") if path.is_file()} == FILES


@pytest.mark.parametrize("kind", ["copies", "links", "templates"])
def test_an_old_result_is_never_read(home, kind):
    with pytest.raises(RuntimeError, match="left no case/result"):
        Program("true", output="case/result.txt", **{kind: ["case"]})(ROW)
    with pytest.raises(RuntimeError, match="from an earlier run"):
        Program("true", output=str(home / "result.txt"))(ROW)
    with pytest.raises(RuntimeError, match=r"if result\.txt is an input"):
        Program("sh -c 'false result.txt; cat result.txt'")(ROW)


@pytest.mark.parametrize("room", [0, 100])
def test_the_first_change_of_a_users_file_ends_the_runs(home, monkeypatch, room):
    monkeypatch.setattr(backups, "_MAX_BYTES", room)
    assert Program("sh -c 'echo 1 | tee -a $0' result.txt")(ROW) == 1
    program = Program("sh -c 'echo 1 | tee $0 -; echo >> ../../calls' deck.txt", folder="kept")
    for _ in range(2):
        with pytest.raises(Fatal, match=r"deck\.txt has changed .* objective\.copies"):
            program(ROW)
    assert Path("calls").read_text() == "\n"
    assert [one.read_text() for one in Path("kept").iterdir()] == [FILES["deck.txt"]] * bool(room)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "latin-1", "utf-16"])
def test_a_template_keeps_all_other_bytes(home, encoding):
    Path("deck.in").write_bytes("°C {{x0}}\r\n".encode(encoding))
    program = Program("echo 1", templates="deck.in", links="case/mesh", folder="kept", keep="all")
    program(ROW)
    (folder,) = Path("kept").iterdir()
    assert (folder / "deck.in").read_bytes() == "°C {0.25}\r\n".encode(encoding)
    assert (folder / "case/mesh").readlink() == home / "case/mesh"


def test_the_current_folder_is_copied_without_evaluations_and_loops(home):
    Path("kept/evaluation-1").mkdir(parents=True)
    Path("kept/evaluation-1/deck.in").touch()
    Path("case/loop").symlink_to(home)
    assert {*map(str, Program("true", copies=".", folder="kept").deck.files)} == {*FILES}


@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        ("echo {x0} | cat", {}, "use sh -c"),
        ("cat <deck.txt", {}, "use sh -c"),
        ("echo {x0} 2>log", {}, "use sh -c"),
        ("echo\xa0{x0}", {}, "invisible character"),
        ("echo {x_0}", {}, "no placeholder uses x0"),
        ("echo {x0", {}, "bad braces"),
        ("true", {"copies": ["none"]}, "objective.copies: cannot read"),
        ("true", {"links": {"../a": "deck.txt"}}, "links must be files in the folder"),
        ("true", {"templates": ["/bin/sh"]}, "must be a text"),
    ],
)
def test_mistakes_are_refused_before_the_search(home, command, options, message):
    with pytest.raises(ConfigError, match=message):
        Program(command, **options).check(ROW)


def test_only_a_fixed_variable_may_be_unused():
    program = Program("echo {v[0]}", decode=lambda row: {"v": [1, 2], "y": 3})
    with pytest.raises(ConfigError, match=r"does not get v\[1\], so"):
        program.check(ROW, optional=["y"])


@pytest.mark.parametrize("threads", [1, 2])
def test_a_failure_keeps_both_streams_under_its_number(tmp_path, threads):
    script = "echo ERROR: mesh {x0}; echo bye >&2; test {x0} != 1.0"
    program = Program(f"sh -c '{script}'", folder=tmp_path, keep="failed", must_print="mesh")
    with numbered([11, 12, 13]):
        done = Scalar(program, threads=threads, retries=1)(np.array([[0], [1], [np.nan]]))
    assert done.status.tolist() == [Status.OK, Status.RAISED, Status.NAN]
    assert "ERROR: mesh 1.0 ... bye" in done.texts[1]
    assert "'ERROR: mesh nan'" in done.texts[2]
    kept = sorted(path.name.removeprefix("evaluation-") for path in tmp_path.iterdir())
    assert kept == ["12", "12-retry-1", "13", "13-retry-1"]
    assert (tmp_path / "evaluation-12/paropt.stdout").read_text() == "ERROR: mesh 1.0\n"
    assert (tmp_path / "evaluation-12/paropt.stderr").read_text() == "bye\n"
