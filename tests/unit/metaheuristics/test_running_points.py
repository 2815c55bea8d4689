"""The notes of the points that groups are evaluating."""

from types import SimpleNamespace

import pytest

from paropt_hpc.metaheuristics.history import running_points
from paropt_hpc.metaheuristics.history.running_points import NotedCalls, report_running_points


def test_only_a_function_that_has_proved_quick_gets_no_notes(tmp_path, monkeypatch):
    def has_note(constraint, seconds):
        clock.now += seconds
        return "ranks" in (tmp_path / ".running-0.json").read_text()

    clock = SimpleNamespace(now=0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(running_points, "time", clock)
    call = NotedCalls(has_note, str, tmp_path, [0])
    assert [call(0, 0.009) for _ in range(9)] == [True] * 5 + [False] * 4
    assert [call(None, 0.011) for _ in range(9)] == [True] * 9
    assert [call(0, 1), call(0, 1)] == [False, True]
    assert [call(1, seconds) for seconds in [0] * 50 + [0.03, 0, 0.03]][-3:] == [False, True, True]
    call.close()
    assert not any(tmp_path.iterdir())


def test_notes_share_one_file_that_names_no_finished_point(tmp_path, caplog):
    def inode(*_):
        return (tmp_path / ".running-0.json").stat().st_ino

    call = NotedCalls(inode, str, tmp_path, [0])
    assert call(None, [0.123456789]) == inode() == call(None, [1])
    report_running_points(tmp_path)
    assert not caplog.messages


def test_a_group_need_not_reach_the_folder(tmp_path):
    assert NotedCalls(max, str, tmp_path / "missing", [0])(1, 2) == 2


@pytest.mark.parametrize("damage", [b"", b'{"ranks": [0', b"\xff", b"[]", b'{"ranks": 1, "x": 2}'])
def test_a_damaged_note_hides_no_other(tmp_path, damage, caplog):
    (tmp_path / ".running-0.json").write_bytes(damage)
    NotedCalls(lambda *_: report_running_points(tmp_path), str, tmp_path, [4, 3, 2])(None, [0.1])
    assert "running-0.json is damaged" in caplog.messages[0]
    assert caplog.messages[1].splitlines()[1:] == ["  rank 2-4: x = [0.1]"]
    assert not any(tmp_path.iterdir())


def test_after_a_crash_quick_calls_get_notes_too(tmp_path):
    (note := tmp_path / ".running-0.json").write_text("null")
    call = NotedCalls(lambda *_: "ranks" in note.read_text(), str, tmp_path, [0])
    assert all(call(None, [0.1]) for _ in range(20))
