"""A large table is read in blocks, with the same result as a small one."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.metaheuristics import Columns, Real, Record, Space
from paropt_hpc.metaheuristics.history import csv_rows, large_files
from paropt_hpc.metaheuristics.history.excerpt import Excerpt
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


@pytest.mark.medium
def test_a_resume_of_numbers_adds_less_than_twice_the_table_to_the_run(tmp_path, monkeypatch):
    def peak(budget, folder):
        tracemalloc.start()
        try:
            keys = {"folder": folder, "resume": True, "comm": SerialCommunicator()}
            minimize(np.sum, [(0, 1)] * 5, None, budget, "random", **keys)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    for module in csv_rows, large_files:
        monkeypatch.setattr(module, "BLOCK", 10_000)
    peak(10, tmp_path / "imports")
    run, resumed = peak(3000, tmp_path / "run"), peak(3010, tmp_path / "run")
    assert resumed - run < 2 * (tmp_path / "run/evaluations.csv").stat().st_size


@pytest.mark.parametrize("count", [0, 5, 512, 513, 3000])
def test_an_excerpt_has_the_best_and_evenly_spread_successes(count):
    good = [Record(n, np.ones(1), [abs(n - 3.0)]) for n in range(count)]
    excerpt = Excerpt(COLUMNS)
    excerpt.add(good[:7])
    excerpt.add([Record(count, np.ones(1), [], status=1), *good[7:]])
    assert [*excerpt.first_values] == [one.values[0] for one in good]
    assert excerpt.best == good[3:4]
    assert excerpt.spread == good[:: {513: 2, 3000: 8}.get(count, 1)]
