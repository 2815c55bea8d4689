"""An element of a tuning's job array that is submitted again takes the saved number of parts."""

import csv
from pathlib import Path

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments import load_tuning, optimise

FILES = {
    "rows.csv": "a,label\n" + "".join(f"{i % 7},{i % 7 // 4}\n" for i in range(40)),
    "t.toml": 'data = { train = "rows.csv", label = "label" }\ntrain.epochs = 1',
    "tune.toml": 'tune = { train = "t.toml", trials = 6, sampler = "random", dir = "run" }\n'
    'space."train.lr" = { low = 0.01, high = 0.1 }',
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)


def element(part, parts, trials=6):
    """Run it, and return the numbers of all trials so far."""
    given = {"resume": "true", "part": part, "parts": parts, "trials": trials}
    config = load_tuning(Path("tune.toml"), [f"tune.{key}={one}" for key, one in given.items()])
    optimise(config, SerialCommunicator())
    tables = [table.read_text().splitlines() for table in Path("run").glob("evaluations*.csv")]
    return sorted(int(row["number"]) for table in tables for row in csv.DictReader(table))


def test_each_element_runs_its_own_part():
    assert element(2, 3) == [2, 5]
    assert element(0, "saved") == [0, 2, 3, 5]
    assert element(1, "saved") == [*range(6)]
    assert element(0, "saved", trials=8) == [*range(8)]  # a new array, since none has failed


def test_the_number_outlasts_the_search_that_combines_the_parts():
    element(2, 3)
    element(0, 1)
    assert element(1, "saved", trials=9) == [*range(6), 7]


def test_without_a_first_submission_only_element_0_runs():
    with pytest.raises(ConfigError, match="has no search with a part 1; submit the whole job"):
        element(1, "saved")
    assert element(0, "saved") == [*range(6)]
