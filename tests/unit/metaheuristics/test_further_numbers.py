"""A search records further numbers of a program."""

import pytest

from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics import Program, read_evaluations
from paropt_hpc.metaheuristics.minimise import minimise
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.settings import validate

COMMAND = "sh -c 'echo mass = {a} kg; echo took 3 steps > log; echo cost {a}'"
EXTRAS = {"m": "mass", "steps": {"pattern": r"took (\d+)", "output": "log"}, "absent": {}}


@pytest.mark.parametrize(
    "tables",
    [
        {"algorithm": {"name": "random"}},
        {"algorithm": {"name": "de", "population": 6}},
        {"measured": {"cost": 2.0}},
    ],
)
def test_they_reach_table_and_summary(tables, tmp_path, caplog):
    settings = {
        "objective": {"command": COMMAND, "extras": EXTRAS},
        "space": {"a": {"low": 1.0, "high": 5.0}},
        "budget": {"evaluations": 6},
        "run": {"dir": str(tmp_path)},
    }
    summary = minimise(validate(SearchConfig, settings | tables, "test"), SerialCommunicator())
    assert summary["best_extras"] == {"m": summary["best"]["a"], "steps": 3}
    _, records = read_evaluations(tmp_path)
    assert [one.extras for one in records] == [{"m": one.row[0], "steps": 3} for one in records]
    assert caplog.text.count("the column absent stays empty") == 1


@pytest.mark.parametrize(
    ("extras", "message"),
    [
        (["value"], "cannot have the name 'value'"),
        ({"m": {"labels": "mass"}}, "takes output and one of label, pattern, json_key"),
        ({"m": {"output": "../log"}}, "must be in the folder of the evaluation"),
    ],
)
def test_wrong_settings_are_refused(extras, message):
    with pytest.raises(ConfigError, match=message):
        Program("echo {x0}", extras=extras)
