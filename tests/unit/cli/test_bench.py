"""`paropt bench`, and the timer that it shares with the benchmarks."""

import json
import sys

import pytest

from paropt_hpc.cli import bench
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.bench.timing import Seconds, Timer

NO_TIME = 1e-9


@pytest.fixture(autouse=True)
def one_rank(monkeypatch):
    monkeypatch.setattr(bench, "world", SerialCommunicator)


def test_candidates_take_turns_and_the_first_does_not_count():
    clock = map(Seconds, range(100))
    calls = dict.fromkeys("ab", clock.__next__)
    assert Timer("", repeats=2).measure(calls) == {"a": [2, 4], "b": [3, 5]}
    assert Timer("", budget_s=0).measure(calls)["a"] == [8, 10, 12]


def test_table_chart_and_json(tmp_path, capsys):
    bench.bench_command(tmp_path, NO_TIME)
    result = json.loads((tmp_path / "bench.json").read_text())
    table = (tmp_path / "bench.md").read_text()
    own, *baselines = (row["median_s"] for row in result["rows"] if row["case"].startswith("Top"))
    assert result["ratios"][0]["ratio"] == min(baselines) / own
    assert f"{min(baselines) / own:.2f}" in table
    assert "need more --seconds" in table
    assert "All-reduce needs several ranks" in table
    assert table in capsys.readouterr().out
    assert (tmp_path / "bench.png").read_bytes().startswith(b"\x89PNG")


def test_without_matplotlib_only_the_chart_is_missing(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    bench.bench_command(tmp_path, NO_TIME)
    assert {path.name for path in tmp_path.iterdir()} == {"bench.json", "bench.md"}
    assert "pip install matplotlib" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("folder", "seconds", "said"),
    [(".", 1, "exists"), ("bench.md/x", 1, "cannot write"), ("x", float("nan"), "positive")],
)
def test_refusals_lose_nothing(tmp_path, folder, seconds, said):
    (tmp_path / "bench.md").write_text("mine")
    with pytest.raises(ConfigError, match=said):
        bench.bench_command(tmp_path / folder, seconds)
    assert (tmp_path / "bench.md").read_text() == "mine"
