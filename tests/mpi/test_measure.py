"""A measured table is the same on all ranks, and "auto" follows it."""

import numpy as np
import pytest

from paropt_hpc.comm import Communicator
from paropt_hpc.comm.network.cost_model import ALGORITHMS, CostModel, Table
from paropt_hpc.comm.tune_allreduce import measure
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.advisor import Workload
from paropt_hpc.experiments.calibration import measure_link, measure_sparse

pytestmark = pytest.mark.mpi(min_size=2)


def test_measure(world, report_faults):
    seen = []
    with Communicator(world) as comm:
        table = measure(comm, (64, 4096), 3, lambda nbytes, times: seen.append((nbytes, times)))
        chosen = [table.choose(n, comm.shape) for n in (8, 64, 4096, 10**6)]
        names = ("mpi", *comm.shape.algorithms())
    faults = [] if all(name in ALGORITHMS for name in chosen) else [f"chose {chosen}"]
    link = table.link(comm.shape)
    if link is None or not (0 < link.latency < np.inf and 0 < link.bandwidth < np.inf):
        faults.append(f"a link of {link}")
    if any(other != table for other in world.allgather(table)):
        faults.append("another table on another rank")
    if [nbytes for nbytes, _ in seen] != [64, 4096] or any(set(t) != set(names) for _, t in seen):
        faults.append(f"reported {seen}")
    if any(not 0 < seconds < np.inf for _, times in seen for seconds in times.values()):
        faults.append("a time was not measured")
    report_faults(faults)


def test_auto_uses_the_table_that_rank_0_finds(world, report_faults, tmp_path, monkeypatch):
    # Every rank has another folder here: only the file of rank 0 may count.
    key = f"{world.size} x 1 x 1"
    name = "recursive_doubling" if world.rank == 0 else "ring"
    (tmp_path / "table.json").write_text(Table({key: [(10**9, name)]}).to_json())
    monkeypatch.setenv("PAROPT_TUNING", str(tmp_path / "table.json"))
    with Communicator(world) as comm:
        chosen = comm.choice.choose("auto", 4_000_000)
    report_faults([] if chosen == "recursive_doubling" else [f"chose {chosen}"])


def test_the_fast_path_follows_the_table(world, report_faults, tmp_path, monkeypatch):
    rows = [(2000, "shared"), (10**9, "recursive_doubling")]
    (tmp_path / "table.json").write_text(Table({f"{world.size} x 1 x 1": rows}).to_json())
    monkeypatch.setenv("PAROPT_TUNING", str(tmp_path / "table.json"))
    faults = []
    with Communicator(world, check=False) as comm:
        for n in (1000, 1001):
            before = comm.memory_bytes
            comm.allreduce(np.zeros(n, np.float16), "sum")
            # Only recursive doubling takes memory, to widen float16.
            if (comm.memory_bytes > before) != (n > 1000):
                faults.append(f"{n} floats: not the algorithm of the table")
    report_faults(faults)


def test_a_bad_table_is_an_error_on_every_rank(world, tmp_path, monkeypatch):
    (tmp_path / "table.json").write_text("not json")
    monkeypatch.setenv("PAROPT_TUNING", str(tmp_path / "table.json"))
    with pytest.raises(ConfigError, match="is not a table of collectives"):
        Communicator(world)


def test_the_advisor_measures_the_link(world):
    with Communicator(world) as comm:
        shape, costs = measure_link(comm, 40_000)
        assert shape == comm.shape
        if comm.size == 1:
            assert costs == CostModel()
        else:  # all ranks are on one node
            assert 0 < costs.node_latency < np.inf
            assert costs.node_bandwidth > 0


def test_the_advisor_measures_top_k(world):
    with Communicator(world) as comm:
        work = Workload(10**6, 4, 1, 8, 100, 0.0, 0.0, 0.0, 0.0)
        seconds = measure_sparse(comm, work)
        assert seconds is None if comm.size == 1 else 0 < seconds < np.inf
        sparse = comm.traffic["allgather_bytes"].calls + comm.traffic["alltoall_bytes"].calls
        assert sparse > 0 or comm.size == 1
