"""The options of tests/conftest.py: --share loses no case, and --strict-skips hides no check."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = """
import pytest

@pytest.mark.parametrize("number", range(30))
def test_case(number): pass

@pytest.mark.gate
def test_named(): pass
"""


@pytest.fixture
def run(tmp_path):
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)

    def started(source, *options):
        (tmp_path / "test_some.py").write_text(source)
        # No bytecode: it would outlive a source of the same length, written in the same second.
        command = [sys.executable, "-B", "-m", "pytest", "-rA", *options]
        alone = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(
            command, cwd=tmp_path, env=alone, capture_output=True, text=True, check=False
        )

    return started


@pytest.mark.medium
def test_shares_have_each_case_once_and_the_named_ones_always(run):
    outputs = (run(TESTS, f"--share={number}/2").stdout for number in (1, 2))
    first, second = (set(re.findall(r"PASSED \S+::(\S+)", output)) for output in outputs)
    assert first & second == {"test_named"}
    assert len(first | second) == 31
    assert min(len(first), len(second)) > 5


@pytest.mark.medium
def test_a_sample_keeps_its_cases_when_others_are_added(run):
    def passed(source, samples):
        return set(re.findall(r"PASSED \S+::(\S+)", run(source, f"--samples={samples}").stdout))

    assert passed(TESTS, "other/:1") == {"test_named"}
    sample = passed(TESTS, "test_some:3")
    assert 3 < len(sample) < 20
    assert sample < passed(TESTS.replace("30", "60"), "other/:1,test_some:3")


@pytest.mark.medium
def test_a_sample_has_a_case_of_each_file_and_prefers_a_short_one(run, tmp_path):
    source = TESTS.replace("@pytest.mark.gate", "").replace(
        "def test_c", "@pytest.mark.slow\ndef test_c"
    )
    for name in "test_second.py", "test_unsampled.py":
        (tmp_path / name).write_text(source)
    passed = re.findall(r"PASSED (\S+)", run(source, "--samples=test_s:1000000").stdout)
    assert passed == ["test_second.py::test_named", "test_some.py::test_named"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("source", "fails"),
    [
        ("def test(): pytest.skip('no GPU can be used here')", False),
        ("def test(): pytest.skip('needs ngspice')", True),
        ("@pytest.mark.skipif(True, reason='no compiler')\ndef test(): pass", True),
        ("pytest.importorskip('missing_library')", True),
    ],
)
def test_only_expected_skips_pass(run, source, fails):
    done = run(f"import pytest\n{source}\ndef test_other(): pass", "--strict-skips")
    assert (done.returncode != 0) == ("unexpected skip" in done.stdout) == fails


def total(folder, status):
    command = [sys.executable, "-S", Path(__file__).parents[1] / "total.py", folder, str(status)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.strip().splitlines()


@pytest.mark.medium
def test_the_total_counts_a_case_once_and_names_what_fails_on_any_rank(run, tmp_path):
    source = "import os, pytest\ndef test_a(): pytest.skip()\ndef test_b(): {}\ndef test_c(): {}"
    run(source.format("pass", "pass"), "--outcomes=NP=2")
    assert total(tmp_path, 0) == (0, ["== OK: 2 passed, 1 skipped"])
    assert total(tmp_path, 2)[0] == 1
    run(source.format("assert False", "os._exit(0)"), "--outcomes=NP=2")
    status, lines = total(tmp_path, 0)
    assert status == 1
    assert lines == [
        "FAILED test_some.py::test_b (NP=2)",
        "FAILED test_some.py::test_c (NP=2): did not finish",
        "== FAILED: 1 skipped, 1 failed, 1 unfinished",
    ]
