"""Optuna's dashboard shows the evaluations of a search."""

import json
import threading
from unittest.mock import Mock

import numpy as np
import pytest
import typer
from typer.testing import CliRunner

from paropt_hpc.cli import search
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.experiments import optimise, show_dashboard
from paropt_hpc.metaheuristics import Columns, Real, Record, Space, Status
from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.plotting import dashboard
from paropt_hpc.settings import validate

optuna_dashboard = pytest.importorskip("optuna_dashboard")


def bowl(values):
    return values["x"] ** 2


@pytest.mark.medium
@pytest.mark.parametrize("name", ["de", "random"])
def test_any_search_is_shown(tmp_path, monkeypatch, name):
    settings = {
        "objective": {"function": f"{__name__}:bowl"},
        "space": {"x": {"low": -1.0, "high": 1.0}},
        "algorithm": {"name": name},
        "budget": {"evaluations": 100},
        "run": {"dir": str(tmp_path)},
    }
    summary = optimise(validate(SearchConfig, settings, "test"), SerialCommunicator())
    served = []
    monkeypatch.setattr(optuna_dashboard, "run_server", lambda *a, **k: served.append((a, k)))
    show_dashboard(tmp_path, "127.0.0.1", 9)
    ((storage,), address) = served[0]
    assert address == {"host": "127.0.0.1", "port": 9}
    application, answered = optuna_dashboard.wsgi(storage), []
    environment = {"PATH_INFO": "/api/studies/0", "REQUEST_METHOD": "GET", "QUERY_STRING": ""}
    body = b"".join(application(environment, lambda status, *_: answered.append(status)))
    study = json.loads(body)
    assert answered == ["200 OK"]
    assert len(study["trials"]) == 100
    assert min(trial["values"][0] for trial in study["trials"]) == summary["best_f"]
    shown = [
        int(one["value"])
        for trial in study["trials"]
        for one in trial["user_attrs"]
        if one["key"] == "number"
    ]
    assert shown == [record.number for record in read_evaluations(tmp_path)[1]]


def test_a_folder_without_a_search_is_named(tmp_path):
    with pytest.raises(ConfigError, match=r"cannot read .*config\.toml"):
        show_dashboard(tmp_path)


def test_the_table_may_be_unreadable_for_a_while_and_be_sorted(tmp_path, monkeypatch, caplog):
    old, new = (Record(number, [0.0], [1.0]) for number in (0, 1))
    reads = [DataError("line 3"), DataError("line 3"), (None, [new, old]), (None, [old, new])]
    monkeypatch.setattr(dashboard, "read_evaluations", Mock(side_effect=reads))
    following = dashboard._new_records(tmp_path, [old])
    assert [next(following) for _ in reads] == [[], [], [new], []]
    assert caplog.text.count("line 3") == 1


def test_a_repeated_evaluation_is_new_if_its_status_has_changed(tmp_path, monkeypatch):
    before = [Record(0, [0.0], [1.0]), Record(1, [0.0], [], Status.PRUNED)]
    after = [before[0], Record(1, [0.0], [2.0]), Record(0, [0.0], [3.0], island=1)]
    monkeypatch.setattr(dashboard, "read_evaluations", lambda folder: (None, after))
    assert next(dashboard._new_records(tmp_path, before)) == after[1:]


@pytest.mark.parametrize(
    ("flags", "address"),
    [([], ("127.0.0.1", 8080)), (["--host", "localhost", "--port", "9"], ("localhost", 9))],
)
def test_the_command_serves_old_and_new_evaluations(tmp_path, monkeypatch, flags, address):
    columns = Columns(Space({"x": Real(0, 1)}))
    records = [Record(4, np.array([0.5]), [7.0]), Record(2, np.array([0.25]), [3.0])]
    reads = Mock(side_effect=[(columns, records[:1]), (columns, records)])
    added, real = threading.Event(), dashboard.add_records
    server = Mock(side_effect=lambda *_, **__: added.wait(30))
    monkeypatch.setattr(dashboard, "_PAUSE", 60)
    monkeypatch.setattr(dashboard, "read_evaluations", reads)
    monkeypatch.setattr(dashboard, "add_records", lambda *given: real(*given) or added.set())
    monkeypatch.setattr(optuna_dashboard, "run_server", server)
    app = typer.Typer()
    app.command()(search.dashboard)
    CliRunner().invoke(app, [str(tmp_path / "wing"), *flags], catch_exceptions=False)
    (storage,), options = server.call_args
    assert (options["host"], options["port"]) == address
    trials = storage.get_all_trials(storage.get_study_id_from_name("wing"))
    assert [(one.user_attrs["number"], one.value) for one in trials] == [(4, 7), (2, 3)]
