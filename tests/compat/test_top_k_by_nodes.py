"""Trainings with the former Top-k by nodes go on; see make_top_k_fixtures.py."""

import json
from pathlib import Path

import pytest

from paropt_hpc.errors import ConfigError
from paropt_hpc.runs import read_metrics, read_summary
from paropt_hpc.train import load_config
from paropt_hpc.train.config import changed_setting

pytestmark = pytest.mark.parametrize("commit", ["c2667dd"])
RESUME = ["run.dir=stopped", "run.resume=true"]


@pytest.mark.medium
def test_a_run_with_momentum_correction_reaches_its_loss(shared_job, commit):
    shared_job("top_k_by_nodes", "make_top_k_fixtures.py", "resume", ranks=4)
    now, then = read_summary(Path("stopped")), read_summary(Path("finished"))
    assert read_metrics(Path("stopped"))[0]["loss"] == read_metrics(Path("finished"))[0]["loss"]
    assert now["steps"] == then["steps"]
    assert now["final_loss"] == pytest.approx(then["final_loss"], rel=0.05)


def test_a_run_with_another_scheme_stays_by_nodes(unpack_release, commit):
    unpack_release(commit, "top_k_by_nodes")
    (manifest,) = Path("stopped").glob("checkpoints/*/manifest.json")
    saved = json.loads(manifest.read_text())["position"]["config"]
    saved["compress"]["momentum_correction"] = False
    config = load_config(Path("run.toml"), [*RESUME, "compress.momentum_correction=false"])
    assert (config.exchange.hierarchical, config.exchange.scheme) == (True, "auto")
    assert changed_setting(saved, config) is None


def test_a_new_run_refuses_these_settings(unpack_release, commit):
    unpack_release(commit, "top_k_by_nodes")
    with pytest.raises(ConfigError, match=r"excludes compress\.momentum_correction; leave one out"):
        load_config(Path("run.toml"))
