"""How a search judges the last lines of a program, and which folders it keeps."""

from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Program, minimize
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.objectives.programs import placement
from paropt_hpc.metaheuristics.objectives.programs.error_patterns import (
    COMPLAINTS,
    FAILURE_WORDS,
    ErrorPatterns,
)
from paropt_hpc.metaheuristics.settings.config import SearchConfig

MANUAL = Path(__file__).parents[3] / "docs/search/programs.md"
GIVES_UP = "case $1 in -0.[5-9]*|-1*) echo '{}'; echo 0;; *) echo 2${{1#-}};; esac"


@pytest.fixture(autouse=True)
def one_at_a_time(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(placement, "find_placement", lambda: None)


def search(script, evaluations=5, algorithm="grid", objective=None, **run):
    Path("solve.sh").write_text(f"printf x >> {Path.cwd()}/calls\n{script}\n")
    config = SearchConfig(
        objective={"command": "sh solve.sh {x:.2f}", **(objective or {})},
        space={"x": {"low": -1.0, "high": 1.0}},
        algorithm={"name": algorithm},
        budget={"evaluations": evaluations},
        run={"dir": "run", **run},
    )
    return minimise(config, SerialCommunicator())


def folders():
    return sorted(path.name for path in Path("run/evaluations").glob("[!.]*"))


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        (" *ERROR in e_c3d: nonpositive jacobian", "complaint"),
        (" Solve Did NOT Converge!", "complaint"),
        ("doAnalyses: TRAN:  Timestep too small; time = 1e-9", "complaint"),
        ("--> FOAM FATAL IO ERROR", "complaint"),
        ("ValueError: math domain error", "complaint"),
        ("ERROR: 3 elements have a negative volume", "complaint"),
        ("0 errors in the input, but the solver diverged", "complaint"),
        ("Floating point exception (core dumped)", "complaint"),
        ("WARNING: maximum iterations reached without convergence", "word"),
        ("Simulation failed", "word"),
        ("steps failed: 3", "word"),
        ("Abaqus/Analysis exited with errors", "word"),
        ("No convergence after 50 iterations", "word"),
        ("converged after 12 steps", None),
        ("steps failed: 0", None),
        ("ERROR = 1.5E-3  ITER = 12", None),
        ("ERROR NORM 1.5e-9", None),
        ("MeanSquaredError: 0.25", None),
        ("Errors: 0, warnings: 2", None),
        ("Finished without error!", None),
        ('{"diverged": false, "error": null, "f": 1}', None),
        ("12 converged, 0 not converged", None),
        ("non-fatal warning", None),
    ],
)
def test_complaints_are_told_from_figures(line, kind):
    (log := Path("log")).write_text(f"start\n{line}\n0.5\n")
    complaints, words = ErrorPatterns((), ()).ending([log])
    assert ("complaint" if complaints else "word" if words else None) == kind


def test_the_manual_prints_both_lists():
    text = " ".join(MANUAL.read_text().split())
    assert all(
        ", ".join(f"`{one}`" for one in all_) in text for all_ in (COMPLAINTS, FAILURE_WORDS)
    )


@pytest.mark.parametrize(("verify", "calls"), [(True, 5 + 5), (False, 5)])
def test_a_line_that_all_evaluations_print_fails_none(verify, calls):
    summary = search('echo "ERROR: no git in $PWD at $1" >&2; echo 2${1#-}', verify=verify)
    assert (summary["success"], summary["failures"], summary["best_f"]) == (True, {}, 20)
    assert len(Path("calls").read_text()) == calls


def test_the_first_evaluations_fail_by_a_line_that_others_lack():
    summary = search("echo 'fatal: no git' >&2; " + GIVES_UP.format("did not converge"))
    assert (summary["success"], summary["failures"], summary["best_f"]) == (True, {"raised": 2}, 20)


def test_a_complaint_that_was_taken_for_usual_does_not_win():
    summary = search(GIVES_UP.format("did not converge"), verify=False)
    assert (summary["success"], summary["best_f"]) == (False, 0)


@pytest.mark.parametrize("algorithm", ["grid", "box-cmaes"])
def test_a_winner_with_a_rare_word_of_failure_is_no_success_even_if_resumed(algorithm):
    for _ in range(2):
        script = GIVES_UP.format("stopped without convergence")
        summary = search(script, 24, algorithm, resume=True)
        assert "has ended with 'stopped without convergence'" in summary["fault"]
    assert search(script, objective={"must_not_print": "NaN"}, overwrite=True)["success"]


def test_a_word_of_failure_that_most_print_is_harmless():
    assert search("case $1 in -1*) ;; *) echo 'failed to load a font';; esac; echo 2${1#-}")[
        "success"
    ]


def test_minimize_compares_the_endings_of_a_program_too():
    Path("solve.sh").write_text("echo 'ERROR: no font'; " + GIVES_UP.format("solver failed"))
    result = minimize(
        Program("sh solve.sh {x0:.2f}"), [(-1, 1)], None, 9, "grid", comm=SerialCommunicator()
    )
    assert (result.failures, "'solver failed'" in result.message) == ({}, True)


@pytest.mark.parametrize(
    ("objective", "printed"),
    [({}, "20.00"), ({"maximize": True}, "21.00"), ({"noisy": True}, None)],
)
def test_only_the_folder_of_the_winner_is_kept(objective, printed):
    for _ in range(2):
        summary = search("echo 2${1#-}", 9, objective=objective, resume=True)
        (folder,) = map(Path, summary["best_folders"])
        assert folders() == [folder.name]
        assert float((folder / "paropt.stdout").read_text()) == float(printed or summary["best_f"])


def test_the_folder_of_a_former_result_stays_and_none_means_none():
    search("echo 2${1#-}", 2, "halton")
    (first,) = folders()
    summary = search("echo 2${1#-}", 12, "halton", resume=True)
    assert folders() == sorted([first, Path(*summary["best_folders"]).name])
    assert "best_folders" not in search("echo 2$1", objective={"keep": "none"}, dir="other")
    assert not any(Path("other/evaluations").iterdir())
