"""A large table is read in blocks, with the same result as a small one."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from paropt_hpc.metaheuristics import Columns, Real, Record, Space
from paropt_hpc.metaheuristics.history import csv_rows, large_files
from paropt_hpc.metaheuristics.history.table import Table, has_values

COLUMNS = Columns(Space({"größe": Real(0, 9)}))


def records(count, text):
    logs = (f"{n} {text}" for n in range(count))
    return [Record(n, np.ones(1), [n / 8], extras={"log": log}) for n, log in enumerate(logs)]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_blocks_change_nothing(encoding, tmp_path, monkeypatch):
    path, written = tmp_path / "evaluations.csv", records(300, 'a "line" of a log\n' * 2)
    Table(COLUMNS, path).append(written)
    path.write_text("A title\n" + path.read_text("utf-8") + '300,0,0,1.0,2.0,"cut\n', encoding)
    for module in csv_rows, large_files:
        monkeypatch.setattr(module, "BLOCK", 1001)
    table = Table(COLUMNS, path)
    assert [one.extras for one in table.open()] == [one.extras for one in written]
    written.append(replace(written[0], number=300, extras={"mass": 2.5}))
    table.append(written[-1:])
    assert table.merge() == 301
    found = [(one.values, one.extras) for one in COLUMNS.read(path)]
    assert found == [(one.values, one.extras) for one in written]


@pytest.mark.medium
def test_a_resume_needs_less_than_twice_the_table(tmp_path):
    path = tmp_path / "evaluations.csv"
    Table(COLUMNS, path).append(records(400, "word " * 6000))
    tracemalloc.start()
    try:
        table = Table(COLUMNS, path)
        held = has_values(tmp_path), table.open(), COLUMNS.read(path), table.merge()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(held[1]), len(held[2]), held[3]) == (400, 400, 400)
    assert peak < 2 * path.stat().st_size


def test_a_second_reading_shares_the_long_cells(tmp_path):
    extras = {"log": "word " * 100, "flow": [0.5, 1.5]}
    Table(COLUMNS, path := tmp_path / "evaluations.csv").append(
        [Record(0, np.ones(1), [1.0], extras=extras)]
    )
    (first,), (second,) = COLUMNS.read(path), COLUMNS.read(path)
    assert first.extras == extras
    assert all(first.extras[key] is second.extras[key] for key in extras)
