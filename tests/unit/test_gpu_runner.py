"""The runner of `make test-gpu`, with short scripts in place of its checks."""

import importlib
import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
RUNNER = TESTS / "gpu/runner"
DRIVER = f"""
import json, pathlib, runpy, sys
sys.path.insert(0, {str(RUNNER)!r})
main = runpy.run_path({str(RUNNER / "__main__.py")!r})
rows, cores, limit = json.loads(sys.argv[1])
checks, work = [main["Check"](**row) for row in rows], pathlib.Path.cwd()
report = main["Report"](checks, {{"gpu": "none"}}, work / "gpu.json", work / "gpu.log")
sys.exit(main["run"](checks, report, work / "work", cores, limit))
"""
ONE_PASSES = r"printf 'a\tpassed\nb\tskipped\n' > $0/0.tsv; touch $0/0.ended"


def check(name, script, **more):
    return {"name": name, "part": "some", "words": ["sh", "-c", script, "{folder}"]} | more


@pytest.fixture
def run(tmp_path):
    def ran(*checks, cores=1, limit=100):
        command = [sys.executable, "-c", DRIVER, json.dumps([checks, cores, limit])]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
        result = json.loads((tmp_path / "gpu.json").read_text())
        return done, result, {one["name"]: one["outcome"] for one in result["checks"]}

    return ran


@pytest.fixture
def load(monkeypatch):
    """Import a module of the runner, and forget it afterward: their names are common."""
    for folder in RUNNER, TESTS / "runner":
        monkeypatch.syspath_prepend(folder)
    yield importlib.import_module
    for name in "checks", "scheduling", "verdicts":
        sys.modules.pop(name, None)


def test_it_goes_on_after_failures_and_times_last(run, tmp_path):
    done, result, outcomes = run(
        check("time-sum", "echo t >> order; echo '{\"ms\": 3}' > $0/timing.json", kind="timing"),
        check("good", f"echo g >> order; {ONE_PASSES}", seconds=1),
        check("bad", "echo b >> order; echo the cause; exit 1", seconds=2),
        check("absent", "", words=["./no such program"]),
        check("impossible", "echo i >> order", lacks="jax is not installed"),
    )
    assert (done.returncode, result["passed"], result["gpu"]) == (1, False, "none")
    assert (tmp_path / "order").read_text().split() == ["b", "g", "t"]
    assert [*outcomes.values()] == ["passed", "passed", "failed", "never started", "not run"]
    assert result["checks"][1]["tests"] == {"passed": 1, "skipped": 1, "failed": 0}
    assert result["timings"] == {"sum": {"ms": 3}}
    assert str(tmp_path) not in json.dumps(result)
    for text in "the cause", 'PARTS="bad absent"', "1 not run: jax is not installed":
        assert text in done.stdout
    assert "the cause" in (tmp_path / "gpu.log").read_text()


def test_checks_run_side_by_side(run):
    waits = "touch {}; until test -f {}; do sleep 0.01; done; "
    both = [check(a, waits.format(a, b) + ONE_PASSES, deadline=60) for a, b in ("xy", "yx")]
    done, result, _ = run(*both, check("impossible", "", lacks="a reason"), cores=2)
    assert (done.returncode, result["passed"]) == (0, True)


@pytest.mark.medium
def test_the_limit_ends_a_check_with_its_children_and_starts_no_other(run, tmp_path):
    hangs = "trap '' TERM ABRT; setsid sleep 600 & echo $! > pid; wait"
    done, _, outcomes = run(check("hangs", hangs, seconds=99), check("next", ONE_PASSES), limit=1)
    assert (done.returncode, outcomes) == (1, {"hangs": "timed out", "next": "never started"})
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


@pytest.mark.medium
def test_a_late_check_leaves_its_core_to_the_next(run):
    late = check("late", "sleep 600", seconds=99, deadline=0.1)
    assert run(late, check("next", ONE_PASSES))[2] == {"late": "timed out", "next": "passed"}


CLEAN, FAULT = "========= ERROR SUMMARY: 0 errors", "========= Invalid __global__ read of size 4"
REFUSED = f"========= Error: Device not supported. Please refer to the manual\n{CLEAN}"
VERDICTS = [
    ("sanitizer", 0, {"log": CLEAN}, "passed"),
    ("sanitizer", 1, {"log": CLEAN}, "failed"),
    ("sanitizer", 0, {"log": "no summary"}, "failed"),
    ("sanitizer", 0, {"log": REFUSED}, "not run"),
    ("sanitizer's control", 9, {"log": FAULT}, "passed"),
    ("sanitizer's control", 0, {"log": CLEAN}, "failed"),
    ("timing", 0, {}, "failed"),
    ("tests", 0, {"0.tsv": "a\tskipped", "0.ended": ""}, "not run"),
    ("tests", 0, {"0.tsv": "a\tpassed"}, "failed"),
    ("tests", 0, {"0.tsv": "a\tpassed\nb\tnot run", "0.ended": ""}, "failed"),
    ("tests", 0, {"0.tsv": "a\tpassed", "1.tsv": "a\tfailed", "0.ended": ""}, "failed"),
]


@pytest.mark.parametrize(("kind", "status", "files", "expected"), VERDICTS)
def test_a_check_passes_only_on_evidence(load, tmp_path, kind, status, files, expected):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    scheduling = load("scheduling")
    ended = scheduling.Ended(scheduling.Check("name", "part", [], kind), tmp_path, status)
    assert load("verdicts").verdict(ended)["outcome"] == expected


def test_the_table_has_every_program_and_family_once(load, monkeypatch):
    table, folder = load("checks"), TESTS / "gpu"
    assert {*table.PROGRAMS} == {str(one.relative_to(folder)) for one in folder.rglob("test_*.py")}
    monkeypatch.syspath_prepend(TESTS / "fake")
    families = runpy.run_path(str(folder / "common/kernel_families.py"))["FAMILIES"]
    assert table.FAMILIES.split() == [*families]
    checks = table.everything()
    names = [one.name for one in checks] + [*{one.part for one in checks}]
    assert len({*names}) == len(names)
    chosen = [one.name for one in table.selected(checks, ["timings", "ddp"])]
    assert chosen == ["ddp", "time-kernels", "time-steps", "time-ddp"]
    with pytest.raises(SystemExit, match="PARTS has dpp; use cuda, ranks"):
        table.selected(checks, ["dpp"])


@pytest.mark.medium
def test_only_a_whole_real_run_replaces_the_stored_result(tmp_path):
    (tmp_path / "gpu.json").write_text('{"rehearsal": false}')
    script = DRIVER.partition("rows,")[0] + (
        "def path(results, whole, rehearsal):\n"
        "    try: return main['result_path'](results, pathlib.Path('work'),\n"
        "        is_whole=whole, is_rehearsal=rehearsal).parent.name\n"
        "    except SystemExit: return 'refused'\n"
        "print(path(None, True, False), path(None, False, False), path(None, True, True),\n"
        "    path(main['STORED'], True, True), path(pathlib.Path.cwd(), True, True))"
    )
    found = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, text=True)
    assert found.split() == ["results", "work", "work", "refused", "refused"]


def test_without_a_gpu_make_refuses_before_it_installs():
    command = ["make", "test-gpu", "PYTHON=false"]  # whose question to the driver fails
    environment = os.environ | {"MAKEFLAGS": "", "MAKELEVEL": "0"}
    done = subprocess.run(
        command, cwd=TESTS.parent, env=environment, capture_output=True, text=True
    )
    assert done.returncode
    (line,) = done.stdout.splitlines()
    assert line.endswith("make rehearse-gpu")


def test_the_census_leaves_these_programs_to_a_real_gpu():
    fate_of = runpy.run_path(str(TESTS / "census.py"))["fate_of"]
    assert "make test-gpu" in fate_of("tests/gpu/test_train.py::test_one", set())
