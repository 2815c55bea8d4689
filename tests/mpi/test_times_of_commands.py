"""What bench, tune-comm, selftest and advise print for calls that take known times."""

import itertools
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
from fake_clock import known_times
from mpi4py import MPI

from paropt_hpc.bench import collectives, run, timing
from paropt_hpc.bench.output import text_of
from paropt_hpc.bench.terminal_output import summary_of
from paropt_hpc.cli import advise, machine
from paropt_hpc.cluster import selftest
from paropt_hpc.comm import Communicator, tune_allreduce
from paropt_hpc.comm.network.cost_model import Table, shape_key
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments import calibration
from paropt_hpc.train.step import TrainingStep

pytestmark = pytest.mark.ranks(2, only=True)


@pytest.fixture
def clock(monkeypatch):
    return known_times(monkeypatch, calibration, collectives, tune_allreduce, run, selftest, timing)


@pytest.fixture
def comm(world):
    with Communicator(world, node_size=1) as made:
        yield made


@pytest.fixture
def printed(comm, world, capsys, tmp_path, monkeypatch):
    """Let the commands use `comm`; return a function that gives the lines of rank 0."""
    monkeypatch.setenv("PAROPT_TUNING", str(tmp_path / "table.json"))
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(machine.console, "on_terminal", lambda stream: False)
    for command in advise, machine:
        monkeypatch.setattr(command, "world", lambda: nullcontext(comm))
    return lambda: lines_of(world.bcast(capsys.readouterr().out))


def lines_of(text):
    return [" ".join(line.replace("|", " ").split()) for line in text.splitlines()]


@pytest.fixture
def bench(comm, world, clock, monkeypatch):
    """Return a function that times collectives on 4 and 64 KiB, in a loop and one by one."""

    def cost(microseconds, vector):
        """Rank 1 takes so long for each 4 KiB and once more, and rank 0 half as long."""
        return (1 + comm.rank) / 2 * 1e-6 * microseconds * (1 + vector.nbytes / 4096)

    class Library(MPI.Intracomm):
        Allreduce = clock.slowed(MPI.Intracomm.Allreduce, lambda _, place, x: cost(80, x))
        Allgather = clock.slowed(MPI.Intracomm.Allgather, lambda _, part, x: cost(60, x))
        Bcast = clock.slowed(MPI.Intracomm.Bcast, lambda _, x, root: cost(100, x))

    monkeypatch.setattr(MPI, "COMM_WORLD", Library(world))
    clock.slow_down(comm, "allreduce", lambda x, op, name: cost(20 if name == "auto" else 50, x))
    clock.slow_down(comm, "allgather", lambda part, x: cost(10, x) + cost(90, x[:0]))
    clock.slow_down(comm, "broadcast", lambda x, root: cost(150, x))
    monkeypatch.setattr(run, "_MAX_REPEATS", 3)
    monkeypatch.setattr(run, "_crowding", lambda *_: "")
    monkeypatch.setattr(run, "_queued_seconds", lambda: 0.0)
    monkeypatch.setattr(run.device, "count", lambda: 0)
    return lambda *names: run.run_bench(comm, 100, names, (1024, 16_384), kernels=False)


def test_bench_prints_the_times_and_bandwidths_of_the_slowest_rank(bench):
    measured = bench("allreduce", "allgather", "broadcast")
    screen, file = lines_of(summary_of(measured)), lines_of(text_of(measured))
    assert "4 KiB 40.0 0.102 100.0 0.0410 160.0 0.0256 4.00" in screen
    assert "64 KiB 340.0 0.193 850.0 0.0771 1,360.0 0.0482 4.00" in screen
    assert "allgather 64 KiB 260.0 0.126 1,020.0 3.92 1.09 4 KiB" in screen
    assert "65,536 850.0 0.0771 340.0 0.1928 1,360.0 0.0482 4.00" in file
    assert "4,096 300.0 0.0137 200.0 0.0205 0.67" in file
    assert (
        "- broadcast, 4 KiB to 64 KiB: we take 1.5 times as long, up to 850.0 us more; "
        "use mpi4py's Bcast."
    ) in file


def test_bench_prints_the_share_of_the_time_without_a_core(comm, clock, bench, monkeypatch):
    monkeypatch.setattr(run, "_queued_seconds", lambda: (0.15 + 0.25 * comm.rank) * clock.now)
    assert "a rank waited for a core for 40% of the time" in summary_of(bench("allreduce"))


def test_tune_comm_prints_and_stores_the_medians_of_the_slowest_rank(
    comm, world, clock, printed, tmp_path, monkeypatch
):
    medians = {  # microseconds for 4 bytes and for 1 MB
        "mpi": (30, 900),
        "ring": (50, 540),
        "recursive_doubling": (20, 800),
        "halving_doubling": (60, 700),
    }
    # Two calls warm up. The ranks take turns at being slower.
    factors = (7, 9, 0.9, 0.2, 4) if comm.rank else (8, 6, 0.1, 1, 0.3)
    turns = {name: itertools.cycle(factors) for name in medians}

    def cost(x, op, name=None):
        if name is None:  # the times themselves
            return 1
        return 1e-6 * medians[name][x.size > 1] * next(turns[name])

    clock.slow_down(comm, "allreduce", cost)
    clock.slow_down(comm, "barrier", 1)
    monkeypatch.setattr(
        machine, "measure", partial(tune_allreduce.measure, sizes=(4, 10**6), repeats=3)
    )
    earlier = Table({"other": [(8, "ring")], shape_key(comm.shape): [(8, "mpi")]})
    (tmp_path / "table.json").write_text(earlier.to_json())
    world.barrier()
    machine.tune_comm()
    _, heads, _, short, long, *_ = printed()
    assert heads == "bytes mpi recursive_doubling ring halving_doubling"
    assert short == "4 30.0 us 20.0 us 50.0 us 60.0 us"
    assert long == "1,000,000 900.0 us 800.0 us 540.0 us 700.0 us"
    table = world.bcast(None if comm.rank else Table.load(tmp_path / "table.json"))
    assert [table.choose(n, comm.shape) for n in (2000, 2004)] == ["recursive_doubling", "ring"]
    assert table.choices["other"] == [(8, "ring")]
    # Doubling takes one latency, and the ring two and the time for 1 MB.
    assert table.link(comm.shape) == pytest.approx((20e-6, 10**6 / 500e-6))


def test_selftest_prints_the_seconds_of_each_check(comm, clock, printed):
    checks = {"first": clock.slowed(int, 1.25), "second": clock.slowed(lambda: 1 / 0, 0.5)}
    machine.show_checks([selftest._run(comm, name, check) for name, check in checks.items()])
    _, first, second = printed()
    assert first == "first ok 1.25"
    assert second.startswith("second ")
    assert second.endswith(" 0.50")


def varying(calls_in_a_row=1):
    """Yield the factors of a warm-up and of seven timed calls, whose median is 1."""
    return itertools.cycle(np.repeat([50, 3, 0.5, 0.9, 8, 1, 2, 0.7], calls_in_a_row))


@pytest.fixture
def known_training(comm, clock, monkeypatch):
    """Give a cost to all that advise measures; rank 0 communicates in half of the time."""
    steps, selections, encodings, sums, exchanges = map(varying, (1, 1, 1, 4, 4))
    share, rehearsal = (1 + comm.rank) / 2, calibration.dry_run

    def step(_, shard, *position):
        return next(steps) * (0.02 + 0.001 * len(shard.indices))

    def dense(x, op="", name=""):
        return share * next(sums) * (1e-3 + x.nbytes / 1e6) if name else 0

    clock.slow_down(TrainingStep, "take", step)
    clock.slow_down(calibration.TopK, "decompress_add", lambda *_: 0.003 * next(selections))
    clock.slow_down(calibration.few_bits, "decode", lambda *_: 0.005 * next(encodings))
    monkeypatch.setattr(
        calibration, "dry_run", lambda *x: clock.slowed(rehearsal(*x), [0.9, 0.007, 0.02])
    )
    clock.slow_down(comm, "allreduce", dense)
    clock.slow_down(comm, "barrier", 1)
    exchange = clock.slowed(lambda *_: None, lambda *_: share * 0.011 * next(exchanges))
    monkeypatch.setattr(calibration.Sparse, "finish", exchange)


@pytest.mark.usefixtures("known_training")
def test_advise_predicts_from_the_medians_of_steps_and_sums(printed, tmp_path, monkeypatch):
    (config := tmp_path / "run.toml").write_text("train.batch = 120\nmodel.hidden = [64]")
    given, predict = [], advise.advisor.advise
    monkeypatch.setattr(advise.advisor, "advise", lambda *x: given.extend(x) or predict(*x))
    advise.advise_command(config)
    lines = printed()
    work, found = MPI.COMM_WORLD.bcast(given)
    assert (work.step_seconds, work.sample_seconds) == pytest.approx((0.02, 0.001))
    compressing = work.select_seconds, work.few_bits_seconds, work.top_k_seconds
    assert compressing == pytest.approx((0.003, 0.005, 0.007))
    assert found.sparse_seconds == pytest.approx(0.011)
    link = found.costs.link_latency, found.costs.link_bandwidth
    assert link == pytest.approx((1e-3, 1e6), rel=0.01)
    # A rank computes 60 samples in 80 ms, and the ring takes two latencies and sends 19 kB.
    assert "- a dense step takes 101 ms, 21% of it communication" in lines


@pytest.mark.parametrize("option", ["nodes", "ntasks_per_node", "latency"])
def test_advise_refuses_a_description_of_the_network_that_it_measures(printed, tmp_path, option):
    (config := tmp_path / "run.toml").touch()
    with pytest.raises(ConfigError, match=f"--{option.replace('_', '-')} needs --network"):
        advise.advise_command(config, **{option: 3})
