import numpy as np
import pytest

from paropt_hpc import minimize
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics import (
    Binary,
    Categorical,
    Columns,
    Integer,
    Permutation,
    Real,
    Record,
    Space,
    Status,
    TrialTable,
    importance,
)
from paropt_hpc.metaheuristics.history.last_results import LastResults
from paropt_hpc.metaheuristics.history.record import best_of
from paropt_hpc.metaheuristics.history.table import Table

SPACE = Space({"x": Real(1e-30, 1.0, log=True), "y": Real(0, 1, size=2)})
COLUMNS = Columns(SPACE, reports=True)


def row(x, *y):
    return SPACE.encode({"x": x, "y": y or (0.1, 0.2)})


RECORDS = [
    Record(0, row(0.1), [2.0], seconds=0.5, reports=[(1, 3.0), (2, 2.0)]),
    Record(2, row(0.7), [], Status.RAISED, "ValueError: no, luck"),
    Record(1, row(1e-30), [], Status.PRUNED, reports=[(1, 4.0)]),
]


def plain(records):
    return [vars(one) | {"row": one.row.tolist(), "reports": [*one.reports]} for one in records]


def test_records_come_back(tmp_path):
    path = tmp_path / "new" / "evaluations.csv"
    table = TrialTable(COLUMNS, path)
    for record in RECORDS:
        table.add(record)
    assert plain(TrialTable(COLUMNS, path, resume=True).records) == plain(RECORDS)
    with pytest.raises(DataError, match="already holds 3 evaluations; continue with --resume"):
        TrialTable(COLUMNS, path)


def test_failures_after_the_last_success_are_repeated(tmp_path):
    path = tmp_path / "evaluations.csv"
    table = TrialTable(COLUMNS, path)
    for number in (3, 4):
        table.add(Record(number, row(0.1), [], Status.RAISED, "NameError"))
    for record in (*RECORDS[:2], Record(5, row(0.1), [], Status.RAISED, "NameError")):
        table.add(record)
    again = TrialTable(COLUMNS, path, resume=True)
    assert [one.number for one in again.records] == [3, 4, 0]
    again.add(Record(2, row(0.7), [1.0]))
    assert plain(TrialTable(COLUMNS, path, resume=True).records[-1:]) == plain([again.records[-1]])


def test_every_kind_of_variable_comes_back():
    space = Space(
        {
            "kind": Categorical(["a", 1, 2.5, None, ("t", 1)]),
            "flags": Binary(size=3),
            "order": Permutation(4),
            "size": Integer(1, 1000, log=True),
        }
    )
    columns = Columns(space)
    for point in space.sample(50, np.random.default_rng(0)):
        before = space.encode(space.decode(point))
        (line,) = columns.lines([Record(3, before, [1.5])])
        again = columns.record([str(cell) for cell in line])
        np.testing.assert_array_equal(again.row, before)
        assert str(space.decode(again.row)) == str(space.decode(point))


def test_a_truncated_line_loses_only_its_trial(tmp_path):
    path = tmp_path / "evaluations.csv"
    table = TrialTable(COLUMNS, path)
    for record in RECORDS[:2]:
        table.add(record)
    path.write_bytes(path.read_bytes()[:-20])  # inside quotes
    again = TrialTable(COLUMNS, path, resume=True)
    assert plain(again.records) == plain(RECORDS[:1])
    again.add(RECORDS[2])
    assert plain(TrialTable(COLUMNS, path, resume=True).records) == plain([RECORDS[0], RECORDS[2]])


def test_other_files_are_refused(tmp_path):
    path = tmp_path / "evaluations.csv"
    path.write_text("a,b\n1,2\n")
    with pytest.raises(DataError, match="evaluations of another search: its columns are a, b"):
        TrialTable(COLUMNS, path, resume=True)


def test_a_table_that_cannot_be_written_is_refused_before_any_trial(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(DataError, match="cannot write the evaluations to"):
        TrialTable(COLUMNS, tmp_path / "file" / "evaluations.csv")


def test_the_best_is_feasible_and_has_not_failed():
    assert best_of(RECORDS) is RECORDS[0]
    assert best_of(RECORDS[1:]) is None
    violated = [Record(n, row(0.5), values) for n, values in enumerate([[1.0, 0.5], [2.0, 0.0]])]
    assert best_of(violated).number == 1


def test_importance_finds_what_matters():
    pytest.importorskip("optuna")
    space = Space({"much": Real(0, 1), "none": Real(0, 1)})
    rng = np.random.default_rng(0)
    rows = [rng.random(2) for _ in range(200)]
    records = [Record(i, x, [(x[0] - 0.3) ** 2]) for i, x in enumerate(rows)]
    shares = importance(Columns(space), records)
    assert list(shares) == ["much", "none"]
    assert shares["much"] > 0.9
    assert importance(Columns(space), records[:7]) == {}


def test_an_older_optuna_costs_only_the_importance(monkeypatch):
    monkeypatch.setattr(pytest.importorskip("optuna"), "__version__", "4.8.0")
    records = [Record(i, np.array([i / 20]), [i]) for i in range(20)]
    assert importance(Columns(Space({"x": Real(0, 1)})), records) == {}


def test_searches_share_their_trials(tmp_path):
    one = TrialTable(COLUMNS, tmp_path / "evaluations-0.csv")
    two = TrialTable(COLUMNS, tmp_path / "evaluations-1.csv")
    one.add(RECORDS[0])
    assert plain(two.refresh()) == plain(RECORDS[:1])
    assert two.refresh() == []
    two.add(RECORDS[2])
    assert plain(two.records) == plain(RECORDS[::2])
    assert plain(one.refresh()) == plain(RECORDS[2:])
    whole = TrialTable(COLUMNS, tmp_path / "evaluations.csv", resume=True)
    assert plain(whole.records) == plain(RECORDS[::2])
    with pytest.raises(DataError, match="already holds 2 evaluations"):
        TrialTable(COLUMNS, tmp_path / "evaluations.csv")


def test_an_incomplete_line_of_another_search_is_ignored(tmp_path):
    TrialTable(COLUMNS, tmp_path / "evaluations-0.csv").add(RECORDS[0])
    with (tmp_path / "evaluations-0.csv").open("a") as file:
        file.write('1,0,0,0.5,"')
    mine = TrialTable(COLUMNS, tmp_path / "evaluations-1.csv", resume=True)
    assert plain(mine.records) == plain(RECORDS[:1])


@pytest.mark.parametrize("is_saved_meanwhile", [False, True])
def test_rows_that_are_formatted_early_keep_every_bit(tmp_path, is_saved_meanwhile):
    columns, rng = Columns(Space.box([-1e300] * 4, 1e300)), np.random.default_rng(0)
    rows = rng.standard_normal((60, 4)) * 10.0 ** rng.integers(-320, 299, (60, 4))
    rows[0] = 0, 1e-5, 1e16, 5e-324
    records = [Record(np.int64(i), row, [1.5], cause='a, "b"') for i, row in enumerate(rows)]
    table = Table(columns, path := tmp_path / "evaluations.csv")
    table.append(records[:10])
    table.prepare(records[10:30])
    table.prepare(records[30:50])
    if is_saved_meanwhile:
        path.write_text(";".join(reversed(columns.header)) + "\n")
    table.append(records[10:])
    assert plain(columns.read(path)) == plain(records)


def test_a_result_that_only_its_worker_has_saved_is_resumed(tmp_path):
    def f(x):
        if is_first:
            raise KeyboardInterrupt
        return x[0]

    path, is_first = tmp_path / "evaluations.csv", True
    options = {"evaluations": 5, "asynchronous": True, "folder": tmp_path, "resume": True}
    options["comm"] = SerialCommunicator()
    with pytest.raises(KeyboardInterrupt):
        minimize(f, [(0, 1)], **options)
    # As release 0.16.0 has written it.
    result = {"values": [0.0], "status": 0, "cause": "", "reports": [], "seconds": 9.0}
    LastResults(path).write(1, 3, [0.0], result)
    is_first = False
    assert minimize(f, [(0, 1)], **options).nfev == 5
    assert "\n3,0,0,0.0,0.0,,ok,,9.000000\n" in path.read_text()
    LastResults(path).write(1, 3, [0.0], result)  # as if the kill had come after the table's write
    assert minimize(f, [(0, 1)], **options | {"evaluations": 7}).nfev == 7
    assert [line[0] for line in path.read_text().splitlines()[1:]].count("3") == 1
