"""What `paropt advise` predicts for a known workload and a network that the flags describe."""

import math
from pathlib import Path

import pytest
from command_line import command_line

from paropt_hpc.averaging.report import advisor
from paropt_hpc.cli import advise
from paropt_hpc.comm.network.cost_model import Shape

WORK = advisor.Workload(
    parameters=25_000_000,
    itemsize=4,
    states=1,
    batch=240,
    samples=48_000,
    step_seconds=0.02,
    sample_seconds=0.01,
    sample_bytes=1e6,
    select_seconds=0.003,
    layers=6,
)
CLUSTER = "--network 8Gbit --nodes 8 --ntasks-per-node 3"


@pytest.fixture
def paropt(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PAROPT_TUNING", str(tmp_path / "table.json"))
    monkeypatch.setattr(advise.calibration, "measure_workload", lambda config: WORK)
    monkeypatch.setattr(advise, "rank_threads", lambda: 5)
    Path(tmp_path, "run.toml").touch()
    return command_line(advise, tmp_path, monkeypatch, capsys)


def test_the_prediction_is_for_the_given_nodes_and_their_ranks(paropt):
    lines = paropt(f"advise run.toml {CLUSTER} --latency 4000 --memory 2GB").out
    # Three vectors of 100 MB, and the activations of 10 samples.
    assert lines[0] == "- a replica needs 310 MB of memory, which fits the 2 GB of a device"
    assert lines[2] == "- 48,000 samples: 200 steps per epoch, 10 per rank and step"
    assert "tensor, 3 ranks: every matrix sharded over the ranks of a node" in lines
    # 23 gradients take 4 ms + 3 x 100 ms each, while a worker computes for 124 ms.
    assert "parameter server 6.99 s unknown 98% 310 MB" in lines


@pytest.mark.parametrize(
    ("options", "shape", "link", "memory"),
    [
        ("--network 12GB/s", (4, 4, 1), (20e-6, 12e9), math.inf),
        (f"{CLUSTER} --latency 7 --memory 80GB", (24, 8, 3), (7e-6, 1e9), 80e9),
        (
            "--network 2Gbit --nodes 1 --ntasks-per-node 2 --latency 0",
            (2, 1, 2),
            (0, 25e7),
            math.inf,
        ),
    ],
)
def test_the_flags_describe_the_machine(paropt, monkeypatch, options, shape, link, memory):
    given, predict = [], advisor.advise
    monkeypatch.setattr(advisor, "advise", lambda *x: given.extend(x) or predict(*x))
    paropt(f"advise run.toml {options}")
    _, machine = given
    assert machine.shape == Shape(*shape, leaders=1, shares_memory=True)
    assert (machine.costs.link_latency, machine.costs.link_bandwidth) == pytest.approx(link)
    assert (machine.memory, machine.tuned, machine.sparse_seconds) == (memory, False, None)


def test_each_way_has_a_row_and_the_chosen_one_its_settings(paropt, monkeypatch):
    drifting = advisor.Way("gossip", 0.004, 0.25, 3e6, False, "x = 1", "drifts")
    sparse = advisor.Way("Top-k 1%", 0.02, 0.5, 7e6, True, "a.b = 2\nc.d = 3", "late")
    whole = advisor.Way("DDP", 1.5, 0.75, 9e9, True, "", "whole")
    sharded = advisor.Way("FSDP2", 2.5, 0.8, 2e9, True, "", "sharded")
    advice = advisor.Advice(
        ["one"], sparse, "faster", [drifting, sparse], sharded, [whole, sharded]
    )
    monkeypatch.setattr(advisor, "advise", lambda work, machine: advice)
    answer, threads, *rest = paropt(f"advise run.toml {CLUSTER}").out
    assert answer == "- one"
    assert threads.startswith("- compression was timed with 5 thread(s);")
    assert rest == [
        "- time of a batch on 24 ranks, the same with extra steps, and a rank's memory:",
        "way time to a loss communication memory",
        "gossip 4 ms unknown 25% 3 MB",
        f"Top-k 1% 20 ms {20 * sparse.steps:.3g} ms 50% 7 MB",
        "gossip: drifts",
        "Top-k 1%: late",
        "- the same for the layouts of a PyTorch model, from formulas alone:",
        "layout time to a loss communication memory",
        "DDP 1.5 s 1.5 s 75% 9 GB",
        "FSDP2 2.5 s 2.5 s 80% 2 GB",
        "DDP: whole",
        "FSDP2: sharded",
        "in PyTorch use FSDP2: sharded",
        "Top-k 1%: faster",
        "--set a.b=2",
        "--set c.d=3",
    ]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("", "there is no network to measure on one rank"),
        ("--network 1Gbit --nodes 0", "--nodes must be at least 1, got 0"),
        ("--network 1Gbit --ntasks-per-node 0", "--ntasks-per-node must be at least 1, got 0"),
        ("--network 1Gbit --latency -0.5", "--latency must be at least 0, got -0.5"),
        ("--network 1Gbit --latency inf", "--latency must be at least 0, got inf"),
    ],
)
def test_a_machine_that_cannot_exist_is_refused(paropt, options, text):
    (error,) = paropt(f"advise run.toml {options}", 2).err
    assert text in error
