"""How benchmarks store results, choose rates, and compare with baselines."""

import importlib
import json
import math
import re
import runpy
from pathlib import Path

import pytest

from paropt_hpc import minimize
from paropt_hpc.averaging.report.advisor import steps_of
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.exchange.choose_bits import MUON_STEPS, STEPS, WHOLE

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


@pytest.mark.medium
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


@pytest.mark.torch
@pytest.mark.medium
@pytest.mark.parametrize("ranks", [1, 4, 16])
def test_the_losses_of_the_ranks_average_to_that_of_the_batch(load, ranks):
    import torch

    language = load("slow_links.language_model")
    torch.manual_seed(0)
    model, text, starts = torch.nn.Embedding(9, 9), torch.randint(9, (999,)), torch.arange(8) * 99
    each = [language.loss_of_rank(model, text, starts, rank, ranks) for rank in range(ranks)]
    whole = language.loss_of(model, language.batch(text, starts))
    torch.testing.assert_close(sum(each) / ranks, whole)


@pytest.mark.medium
def test_the_pages_show_the_stored_results(load):
    report = load("report")
    texts = report.texts_of(report.KNOWN)
    pages = report.read_pages().values()
    assert [name for name in texts if not any(f"<!-- {name} -->" in one for one in pages)] == []
    assert all(report.filled(page, texts) == page for page in pages)


@pytest.mark.parametrize("page", ["training", "kernels", "search"])
def test_each_table_is_followed_by_its_source(page):
    text = (BENCHMARKS / f"../docs/benchmarks/{page}.md").read_text("utf-8")
    tables = re.findall(r"^(\|.*)\n(?:\|.*\n)+(\n<!-- source: )?", text, re.MULTILINE)
    assert tables
    assert [head for head, source in tables if not source] == []


@pytest.mark.medium
def test_a_source_names_each_script_and_one_range_of_versions(load, monkeypatch):
    def about(script, version):
        return {"command": f"{script} --json a.json", "paropt": version}

    runs = [about("benchmarks/x/bench_a.py", "0.10.0"), about("x/bench_a.py", "0.9.0")]
    results = {
        "a": {"runs": [{"provenance": one} for one in runs]},
        "b": {"provenance": about("y/bench_b.py", "0.2.0"), "earlier": [about("y/c.py", "0.1.0")]},
    }
    monkeypatch.setattr(load("report"), "read", results.get)
    assert " ".join(load("report").filled("<!-- source: a b -->\nold\n", {}).split()) == (
        "<!-- source: a b --> *Measured by `x/bench_a.py`, "
        "`y/bench_b.py`, `y/c.py` (versions 0.1.0 to 0.10.0).*"
    )


@pytest.mark.medium
def test_each_source_names_stored_results(load):
    pages = "".join(load("report").read_pages().values())
    named = set(" ".join(re.findall("<!-- source: (.+) -->", pages)).split())
    assert named
    assert named - {path.stem for path in BENCHMARKS.glob("results/*.json")} == set()


@pytest.mark.medium
@pytest.mark.parametrize("muon", [False, True])
def test_the_step_overheads_that_users_see_are_the_worst_measured(load, muon):
    rows = load("slow_links.step_costs").few_bits_rows()
    worst = {WHOLE: 1}
    for row in (one for one in rows if ("muon" in one.task) == muon):
        worst[row.bits] = max(row.steps, worst.get(row.bits, 1))
    worst.setdefault(8, (1 + worst[4]) / 2)  # too close to 1 to be measured with AdamW
    assert pytest.approx(worst, abs=0.006) == (MUON_STEPS if muon else STEPS)


@pytest.mark.medium
def test_the_advisor_prices_top_k_as_measured(load):
    stored = load("slow_links.step_costs").costs(4)
    page = load("pages.top_k_method")
    for options, measured in (
        ({"method": "topk"}, max(page.steps_of(*case) for case in page.SGD + page.ADAM)),
        ({"density": 0.04, "bits": 2}, stored["Top-k in 2 bits"].steps),
        ({"density": 0.01}, stored["Top-k"].steps),
    ):
        assert steps_of(options, None) == pytest.approx(measured, rel=0.01)


@pytest.mark.medium
def test_the_advisor_prices_gossip_as_measured(load):
    page, gossip = load("pages.gossip_method"), {"method": "gossip"}
    assert steps_of(gossip, None) == pytest.approx(page.steps_of(gossip), rel=0.01)
    assert steps_of(page.OVERLAPPED, None) >= page.steps_of(page.OVERLAPPED)


@pytest.mark.medium
def test_the_link_budget_has_the_figures_of_the_benchmarks(load):
    stored = load("slow_links.step_costs").costs(4)
    methods = runpy.run_path(BENCHMARKS.parent / "examples" / "link_budget.py")["METHODS"]
    for name, (*figures, _) in methods.items():
        assert figures == pytest.approx(list(stored[name]), rel=0.008)


@pytest.mark.medium
def test_the_readme_has_the_ring_over_its_worst_library(load, monkeypatch):
    shares = {"ring, mpich default": 0.93, "ring, openmpi ring": 0.63, "openmpi ring": 0.4}
    rows = [{"case": "", "candidate": name, "share_of_bandwidth": x} for name, x in shares.items()]
    monkeypatch.setattr(load("pages.performance"), "read", lambda name: {"rows": rows})
    assert min(load("pages.performance").utilizations("ring")) == 0.63


@pytest.mark.medium
def test_losses_on_different_texts_are_not_compared(load):
    ddp_losses = load("slow_links.step_costs").ddp_losses
    run = {"ranks": 1, "seed": 0, "steps": 800, "loss": 2.0, "provenance": {"python": "3.11.7"}}
    assert ddp_losses([run], [run]) == {800: 2.0}
    with pytest.raises(ValueError, match=r"3\.11\.2.*3\.11\.7.*--again"):
        ddp_losses([run], [run | {"provenance": {"python": "3.11.2"}}])


@pytest.mark.medium
@pytest.mark.parametrize("parallel", [16, 128])
def test_the_simulated_search_of_the_readme_is_that_of_minimize(load, parallel):
    clock = load("search.simulated_clock")
    points = []

    def sphere(x):
        points.extend(x.reshape(-1, clock.VARIABLES).tolist())
        return ((x - 1) ** 2).sum(axis=-1)

    generations = clock.generations(clock.Task(sphere, 1, clock.CONSTANT, 7), parallel)
    count = sum(len(next(generations)[0]) for _ in range(10))
    bounds = [(-5, 5)] * clock.VARIABLES
    minimize(sphere, bounds, seed=7, target=1e-3, parallel=parallel, comm=SerialCommunicator())
    assert points[:count] == points[count : 2 * count]


@pytest.mark.medium
@pytest.mark.parametrize(("loss", "speedup"), [(2.2, 1.5), (2.0, 3), (1.9, 3)])
def test_the_speedup_of_gossip_pays_for_its_extra_steps(load, monkeypatch, loss, speedup):
    page = load("pages.gossip_method")
    trained = (page.QUANTIZED, 800, 2.0), (page.QUANTIZED, 400, 2.2), (page.OVERLAPPED, 800, loss)
    runs = [dict(zip(("options", "steps", "loss"), one, strict=True)) for one in trained]
    rows = [{"options": page.QUANTIZED, "step_s": 3}, {"options": page.OVERLAPPED, "step_s": 1}]
    runs.append({"part": "times", "rows": rows})
    monkeypatch.setattr(load("harness.results"), "read", lambda name: {"runs": runs})
    assert page.speedup(page.OVERLAPPED) == pytest.approx(speedup)


def test_a_kernel_is_compared_with_a_copy_and_its_fastest_baseline(load):
    page = load("pages.kernels")
    seconds = {"select": 0.5, "numpy partition": 8, "torch.topk": 4}
    rows = {
        name: page.Row("", "", name, name != "select", own, own, 2 * 10**9, 0.1 / own)
        for name, own in seconds.items()
    }
    assert page.compared(rows, "select") == ["4.0", "20", "0.50 (PyTorch)", "8.0"]


def test_a_larger_codec_does_not_count(load):
    page = load("pages.kernels")
    timed = [
        ("simdbinarypacking", True, 2, 10),
        ("simdfastpfor", True, 3, 9),
        ("rice", False, 4, 8),
    ]
    rows = {
        name: page.Row("", "", name, baseline, seconds, seconds, 1, bits_per_index=bits)
        for name, baseline, seconds, bits in [*timed, ("bitmap", False, 1, 11)]
    }
    assert page.speedup(rows, "rice") == 0.5


def test_only_the_block_after_a_marker_is_replaced(load):
    page = "<!-- a -->\n{}\n\ntext\n\n<!-- b -->\nkept\n"
    assert load("report").filled(page.format("old\nlines"), {"a": r"\1"}) == page.format(r"\1")


@pytest.mark.parametrize(("loss", "ratio"), [(2.0, 1), (2.1, 2**0.5), (2.6, 4), (1.8, 0.5), (3, 8)])
def test_steps_over_those_of_ddp(load, loss, ratio):
    ddp = {800: 2.0, 400: 2.2, 200: 2.6}
    assert load("slow_links.curves").steps_over_ddp(ddp, loss) == pytest.approx(ratio)
