"""A value reaches the program as it is written, wherever a shell reads the command."""

import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest

from paropt_hpc.metaheuristics.objectives.programs.program import Program

VALUES = [
    "plain", "Young's", "p>0.5", "GMRES(30)", "$HOME", "$(echo 7)", "`echo 7`", "a;b", "-O2 -g",
    "", "*", 'say "hi"', "a\\", "\\$x\\\\", "it's `a` \"$b\"", "two\nlines", "#1", "~", "no!", "ö&",
]  # fmt: skip
SCRIPTS = [
    "show {v} | tail -1",
    'show "{v}"',
    "show '{v}'",
    'x={v}; show "$x"',
    'show "$(printf %s {v})"',
    'show "$(printf %s "{v}")"',
    "show \"$(printf '%s' '{v}')\"",
    'x=`printf %s {v}`; show "$x"',
    'x="`printf %s \'{v}\'`"; show "$x"',
    "# it's a comment on {v}\n(: \\\" $((1 + (2)))) && show {v}",
    'x=$(cat <<EOF\n{v}\nEOF\n); show "$x"',
    "cat > f <<'EOF'\n{v}\nEOF\nshow \"$(cat f)\"",
    "cat <<-EOF\n\tit's\n\tEOF\nshow {v}",
    'sh -c "show {v}"',
    "true; sh -ec 'show \"{v}\"'",
    "ssh -p 22 node 'show {v}'",
    "sh -c 'show \"$1\"' - {v}",
    'show "${UNSET:-{v}}"',
    'x=${UNSET:-"{v}"}; show "$x"',
    ': "${HOME}" ${#HOME}; show {v}',
    'show "$(case a in a) printf %s {v};; esac)"',
    'SHELL=sh; "${SHELL}" -c "show {v}"',
    "sh <<EOF\nshow {v}\nEOF",
    "ssh -p 22 node sh -s <<'EOF'\nshow \"{v}\"\nEOF",
]


@pytest.fixture(autouse=True)
def tools(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (folder := tmp_path / "bin").mkdir()
    scripts = {
        "show": f'printf "[%s]" "$@" > {tmp_path}/seen; echo 1',
        "ssh": 'shift 3; exec sh -c "$*"',  # as the other host does
    }
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=":")


def seen(command, value):
    Program(command, decode=lambda row: {"v": value})(np.zeros(1))
    return Path("seen").read_text()


@pytest.mark.medium
@pytest.mark.parametrize("script", SCRIPTS)
def test_values_stay_text_in_a_script(script):
    command = f"sh -c {shlex.quote(script)}"
    assert [seen(command, value) for value in VALUES] == [f"[{value}]" for value in VALUES]


@pytest.mark.parametrize(
    "command",
    [
        "show {v}",
        "sh bin/show {v}",
        "env A=1 /bin/sh -c 'show {v}'",
        "bash -o pipefail -ce -- 'show {v}'",
        "bash -c \"show $'{v}'\"",
        "bash -c 'show \"$(cat <<< {v})\"'",
        "ssh -p 22 node show {v}",
        "nice -n 1 ssh -p 22 node show {v}",
        "bash --rcfile /dev/null -c 'show {v}'",
        "flock lock -c 'show {v}'",
    ],
)
def test_values_stay_text_in_a_command(command):
    if not shutil.which(program := command.split()[0]):
        pytest.skip(f"needs {program}")
    assert seen(command, "a';$(b) c") == "[a';$(b) c]"


def test_an_option_of_a_script_is_no_script():
    assert seen("sh bin/show -c {v}", "a b") == "[-c][a b]"


def test_a_vector_is_several_words_and_eval_splits_a_text():
    assert seen("sh -c 'show {v}'", np.array([1.5, -2])) == "[1.5][-2.0]"
    assert seen("sh -c 'eval show {v}'", "-O2 -g") == "[-O2][-g]"


def test_a_value_cannot_end_a_here_document():
    with pytest.raises(RuntimeError, match="would end the here-document"):
        seen("sh -c 'cat <<EOF\n{v}\nEOF'", "a\nEOF\nb")


def test_a_folder_may_have_a_space():
    assert Program("sh -c 'echo 4 > {folder}/f; cat f'", folder="my runs")(np.zeros(0)) == 4
