"""Optuna's dashboard shows the evaluations of a search."""

import json
import threading
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from queue import Queue
from unittest.mock import MagicMock, Mock
from urllib.parse import urlsplit
from wsgiref.simple_server import WSGIServer

import numpy as np
import pytest
import typer
from typer.testing import CliRunner

from paropt_hpc.cli import search
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.experiments.optimise import optimise
from paropt_hpc.metaheuristics import Columns, Real, Record, Space, Status
from paropt_hpc.metaheuristics.folder import read_evaluations
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.plotting import dashboard
from paropt_hpc.plotting.dashboard import show_dashboard
from paropt_hpc.settings import validate

optuna_dashboard = pytest.importorskip("optuna_dashboard")


@contextmanager
def serving(monkeypatch, show):
    servers, serve = Queue(), WSGIServer.serve_forever
    monkeypatch.setattr(WSGIServer, "serve_forever", lambda one: servers.put(one) or serve(one))
    (thread := threading.Thread(target=show, daemon=True)).start()
    server = servers.get(timeout=120)
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()


def get(server, path, **headers):
    with closing(HTTPConnection("127.0.0.1", server.server_port, timeout=120)) as connection:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.getheader("Set-Cookie", "").partition(";")[0], answer.read()


def bowl(values):
    return values["x"] ** 2


@pytest.mark.medium
@pytest.mark.parametrize("name", ["de", "random"])
def test_any_search_is_shown(tmp_path, monkeypatch, capsys, name):
    settings = {
        "objective": {"function": f"{__name__}:bowl"},
        "space": {"x": {"low": -1.0, "high": 1.0}},
        "algorithm": {"name": name},
        "budget": {"evaluations": 100},
        "run": {"dir": str(tmp_path)},
    }
    summary = optimise(validate(SearchConfig, settings, "test"), SerialCommunicator())
    with serving(monkeypatch, lambda: show_dashboard(tmp_path, port=0)) as server:
        address = urlsplit(capsys.readouterr().out.strip())
        assert address.netloc == f"127.0.0.1:{server.server_port}"
        for wrong in ("", "?token=", "?token=%C3%B6", f"?{address.query}x"):
            assert get(server, f"/api/studies/0{wrong}")[0] == 403
        status, cookie, _ = get(server, f"{address.path}?{address.query}")
        assert status == 200
        assert get(server, "/api/studies", Cookie=cookie + "x")[0] == 403
        study = json.loads(get(server, "/api/studies/0", Cookie=f"other=a b; {cookie}")[2])
        with pytest.raises(ConfigError, match=r"cannot listen .* another --host or --port"):
            show_dashboard(tmp_path, port=server.server_port)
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
    server, wsgi = MagicMock(), Mock()
    server.return_value.__enter__.return_value.serve_forever = lambda: added.wait(30)
    monkeypatch.setattr(dashboard, "_PAUSE", 60)
    monkeypatch.setattr(dashboard, "read_evaluations", reads)
    monkeypatch.setattr(dashboard, "add_records", lambda *given: real(*given) or added.set())
    monkeypatch.setattr(optuna_dashboard, "wsgi", wsgi)
    monkeypatch.setattr(dashboard, "make_server", server)
    app = typer.Typer()
    app.command()(search.dashboard)
    CliRunner().invoke(app, [str(tmp_path / "wing"), *flags], catch_exceptions=False)
    (storage,) = wsgi.call_args.args
    assert server.call_args.args[:2] == address
    trials = storage.get_all_trials(storage.get_study_id_from_name("wing"))
    assert [(one.user_attrs["number"], one.value) for one in trials] == [(4, 7), (2, 3)]


def test_two_dashboards_on_one_port_keep_their_own_cookies():
    def answer(request, start_response):
        start_response("200 OK", [])
        return []

    def visit(application, query=""):
        def start_response(status, headers, error=None):
            statuses.append(status)
            cookies.update([dict(headers)["Set-Cookie"].partition(";")[0].split("=")])

        sent = "; ".join(map("=".join, cookies.items()))
        request = {"SERVER_PORT": "8080", "QUERY_STRING": query, "HTTP_COOKIE": sent}
        application(request, start_response)

    cookies, statuses = {}, []
    applications = {token: dashboard._with_token(answer, token) for token in "ab"}
    for token, application in applications.items():
        visit(application, f"token={token}")
    for application in applications.values():
        visit(application)
    assert statuses == ["200 OK"] * 4
