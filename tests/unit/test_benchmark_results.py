"""How benchmarks store results, choose rates, and compare with baselines."""

import importlib
import json
import math
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    return importlib.import_module


def test_each_run_keeps_the_commit_that_measured_it(load, monkeypatch, tmp_path):
    results, path = load("harness.results"), tmp_path / "runs.json"

    def measure(commit, seeds, **options):
        monkeypatch.setattr(results, "_commit", lambda: commit)
        for seed in seeds:
            results.Runs(path, **options).get({"seed": seed}, 2, dict)
        return [run["provenance"]["commit"] for run in json.loads(path.read_text())["runs"]]

    assert measure("a", [0]) == ["a"]
    assert measure("b", [0, 1]) == ["a", "b"]
    assert measure("c", [1], again=True) == ["a", "c"]


def test_added_figures_keep_earlier_provenance(load, monkeypatch, tmp_path):
    path = tmp_path / "result.json"
    monkeypatch.setattr("sys.argv", [str(BENCHMARKS.resolve() / "b.py"), "--rates", "1 Gbit/s"])
    for ranks in (2, 4, 4):
        load("harness.results").write(path, {}, ranks, adds=True)
    stored = json.loads(path.read_text())
    assert [one["ranks"] for one in (*stored["earlier"], stored["provenance"])] == [2, 4]
    assert stored["provenance"]["command"] == "benchmarks/b.py --rates '1 Gbit/s'"


def test_the_search_leaves_a_rate_that_diverges(load):
    curves = load("slow_links.curves")
    runs = curves.search_rate(
        lambda lr: {"lr": lr, "choose": abs(lr - 2) if lr < 8 else math.nan}, 8
    )
    assert [curves.rate_text(run["lr"], runs) for run in runs] == ["2", "1†", "4", "8†"]


def test_steps_to_a_loss(load):
    curve, steps_to = [(10, 3), (20, 4), (30, 2)], load("slow_links.curves").steps_to
    assert [steps_to(curve, goal) for goal in (5, 2.5, 1)] == [10, 27.5, None]


def test_a_fine_tuning_counts_at_its_chosen_rate_and_with_its_end(load, monkeypatch):
    def run(method, lr, choose, *losses):
        curve = [*zip((10, 20), losses, strict=True)]
        return {"method": method, "lr": lr, "choose": choose, "curve": curve}

    timed = {"name": "a/b", "steps": 20, "turns": 3, "first_loss": 4}
    timed["provenance"] = {"cores": 2, "processor": "any"}
    timed["step_s"] = {"PeriodicSync": [1, 2, 9], "DDP": [100] * 3}
    timed["finish_s"] = {"PeriodicSync": 5, "DDP": 0}
    runs = [run("PeriodicSync", 1, 3, 1, 1), run("PeriodicSync", 2, 2, 3, 2)]
    runs += [run("PeriodicSync", 4, 5, 5, 5), run("DDP", 1, 1, 1.5, 1), timed]
    page = load("pages.finetuning")
    monkeypatch.setattr(page, "read", lambda _: {"runs": runs})
    assert page.texts()["finetuning table"].splitlines()[2:] == [
        "| PeriodicSync | 2 | 1.00 to 9.00 | 45 s | 45 s | 2.000 |",
        "| DDP | 1† | 100.00 | 800 s | 2,000 s | 1.000 |",
    ]


def test_a_larger_codec_does_not_count(load):
    page = load("pages.performance")
    keys = ("candidate", "baseline", "median_s", "bits_per_index")
    timed = [("simdbinarypacking", True, 2, 9), ("bitmap", False, 1, 10), ("rice", False, 4, 8)]
    rows = [dict(zip(keys, row, strict=True), case="encode") for row in timed]
    assert page.ratios(page.Work("", "", ""), rows) == [0.5]


def test_only_the_block_after_a_marker_is_replaced(load):
    page = "<!-- a -->\n{}\n\ntext\n\n<!-- b -->\nkept\n"
    assert load("report").filled(page.format("old\nlines"), {"a": r"\1"}) == page.format(r"\1")


@pytest.mark.parametrize(("loss", "ratio"), [(2.0, 1), (2.1, 2**0.5), (2.6, 4), (1.8, 0.5), (3, 8)])
def test_steps_over_those_of_ddp(load, loss, ratio):
    losses = {(1, 32, 800): [1.9, 2.1], (1, 32, 400): [2.2], (1, 32, 200): [2.6], (4, 4, 800): [9]}
    assert load("pages.few_bits").steps_over_ddp(losses, loss) == pytest.approx(ratio)
