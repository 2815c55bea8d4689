"""A table is read as spreadsheets save it, or refused with its line; it never loses anything."""

import csv
import fcntl
import io
import os
import re
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc._util.decimal_numbers import parse_number
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics import (
    Binary,
    Categorical,
    Columns,
    Integer,
    Real,
    Record,
    Space,
    Status,
)
from paropt_hpc.metaheuristics.history.csv_dialect import Dialect
from paropt_hpc.metaheuristics.history.table import Table

SPACE = Space(
    {
        "höhe": Real(1e-9, 1e4, log=True),
        "n": Integer(-3, 3),
        "wet": Binary(),
        "value": Categorical(["-O2", "a;b", 0.5, "007"]),
    }
)
COLUMNS = Columns(SPACE, reports=True)
ROWS = SPACE.rows_of(SPACE.vectors(SPACE.sample(9, np.random.default_rng(0))))
RECORDS = [Record(i, row, [1.125 * i], seconds=0.5) for i, row in enumerate(ROWS)]
RECORDS[3] = Record(3, ROWS[3], [], Status.RAISED, '=no, "luck"', reports=[(1, 0.5)])


def text_of(records, columns=COLUMNS):
    return "".join(map(Dialect().line, [columns.header, *columns.lines(records)]))


def parsed(content, columns=COLUMNS):
    return list(columns.parse(content, Path("evaluations.csv"))[1].values())


def plain(records):
    return sorted(
        (r.number, r.row.tolist(), r.values, r.status, r.cause, [*r.reports]) for r in records
    )


@st.composite
def saved_tables(draw):
    """Return the first eight records as somebody has saved them."""
    header, *rows = csv.reader(io.StringIO(text_of(RECORDS[:8])))
    edits = [
        (r"^(-?\d+)$", r"\1.0"),
        (r"^(-?\d+)\.", r"\1,"),
        ("True", "TRUE"),
        ("False", "FALSCH"),
    ]
    for pattern, new in [*edits, (r"^'(?=\D)", ""), ("e-", "E-")]:
        if draw(st.booleans()):
            rows = [[re.sub(pattern, new, cell) for cell in row] for row in rows]
    notes = st.text('a# ü,;"\n\t1', max_size=5)
    rows = [[*header, "notes"]] + [[*row, draw(notes)] for row in draw(st.permutations(rows))]
    order = draw(st.permutations(range(len(rows[0]))))
    title = draw(st.sampled_from([[], [["Runs, by number"], []]]))
    text, end = io.StringIO(), draw(st.sampled_from(["\n", "\r\n"]))
    writer = csv.writer(text, delimiter=draw(st.sampled_from(",;\t")), lineterminator=end)
    writer.writerows(title + [[row[i] for i in order] for row in rows])
    whole = text.getvalue().removesuffix(end) + end * draw(st.integers(0, 2))
    return whole.encode(draw(st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"])))


@pytest.mark.medium
@settings(max_examples=60)
@given(saved_tables(), st.booleans())
def test_a_saved_table_is_read_and_continued(tmp_path_factory, content, running):
    path = tmp_path_factory.mktemp("table") / "evaluations.csv"
    written = Table(COLUMNS, path)
    written.open()
    path.write_bytes(content)
    if not running:
        assert plain(written.open()) == plain(RECORDS[:8])
    written.append(RECORDS[8:])
    written.merge()
    assert path.read_bytes().startswith(content)
    assert plain(COLUMNS.read(path)) == plain(RECORDS)


@pytest.mark.parametrize(
    ("words", "encoding"),
    [
        (["höhe", "Düse", "Döse", "a"], "cp1252"),
        (["h", "żeliwo", "stal", "miedź"], "cp1250"),
        (["сорт", "брак", "норм", "высш"], "cp1251"),
        (["段階", "小", "成", "老"], "shift_jis"),
    ],
)
def test_a_table_that_excel_has_saved_in_a_code_page_is_continued(tmp_path, words, encoding):
    columns, path = Columns(Space({words[0]: Categorical(words[1:])})), tmp_path / "evaluations.csv"
    records = [Record(i, np.array([i], float), [1.5]) for i in range(3)]
    path.write_text(text_of(records[:2], columns), encoding)
    table = Table(columns, path)
    assert plain(table.open()) == plain(records[:2])
    table.append(records[2:])
    assert path.read_text(encoding) == text_of(records, columns)


PIECES = st.binary(max_size=3) | st.sampled_from(
    [b'"', b",", b";", b"\n", b"\r", b"e999", b"\xff\xfe"]
)


@pytest.mark.medium
@settings(max_examples=300)
@given(st.lists(st.tuples(st.integers(0, 650), st.integers(0, 40), PIECES), min_size=1, max_size=3))
def test_fuzzed_tables_are_refused_or_kept_whole(edits):
    content = bytearray(text_of(RECORDS).encode())
    for place, count, new in edits:
        content[place : place + count] = new
    try:
        reader, records = COLUMNS.parse(bytes(content), Path("evaluations.csv"))
    except DataError:
        return
    sheet = reader.sheet
    rows = [*sheet.rows, sheet.rest] if sheet.rest else sheet.rows
    assert sheet.dialect.encode(sheet.head + "".join(row.text for row in rows)) == content
    assert all(np.isfinite([*one.row, *one.values]).all() for one in records.values())


@given(
    st.text("=-' \n\",;xö1", min_size=1, max_size=5),
    st.lists(st.text("=-+@' \r\n\",.1eé", max_size=4), min_size=2, unique=True),
)
def test_text_comes_back_and_is_never_a_formula(name, choices):
    columns = Columns(Space({name: Categorical(choices)}))
    records = [Record(i, np.array([i], float), [], Status.RAISED, c) for i, c in enumerate(choices)]
    text = text_of(records, columns)
    assert plain(parsed(text.encode(), columns)) == plain(records)
    cells = [cell for row in csv.reader(io.StringIO(text, newline="")) for cell in row]
    assert not any(cell.startswith(tuple("=+-@")) for cell in cells)


def test_a_crash_at_any_byte_loses_only_the_last_row():
    before, whole = text_of(RECORDS[:3]).encode(), text_of(RECORDS[:4]).encode()
    for end in range(len(before), len(whole)):
        assert plain(parsed(whole[:end]))[:3] == plain(RECORDS[:3])


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ('9,0,0,1.5,1,True,0.5,"1,234",,ok,,0', "decimals or thousands"),
        ("9,0,0,1.5,1,True,0.5,#DIV/0!,,ok,,0", "value must be a number"),
        ("9,0,0,1.5,1,True,0.5,,,ok,,0", "value must be a number"),
        ("9,0,0,1,5,1,True,0.5,2,,ok,,0", "status must be"),
        ("9,0,0,1,True,0.5,2,,ok,,0", "status must be"),
        ("9;0;0;1.5;1;True;0.5;2;;ok;;0", "status must be"),
        ("9,0,0,1.5,1,maybe,0.5,2,,ok,,0", "wet must be True or False"),
        ("9,0,0,1.5,1.5,True,0.5,2,,ok,,0", "n is 1.5"),
        ("9,0,0,-1.5,1,True,0.5,2,,ok,,0", "höhe is -1.5"),
        ("9,0,0,1.5,1,True,#NAME?,2,,ok,,0", "must be one of"),
        (",0,0,1.5,1,True,0.5,2,,ok,,0", "number must be"),
        ("4,0,0,1.5,1,True,0.5,2,,ok,,0", "line 2 has the number 4 too"),
        ('9,0,0,1.5,1,True,0.5,2,,ok,"open,0', "quotation mark"),
    ],
)
def test_what_is_ambiguous_is_refused_with_its_line(tmp_path, line, said):
    lines = text_of(RECORDS[4:]).splitlines()
    content = "\n".join([*lines[:2], line, *lines[2:]]).encode()
    (path := tmp_path / "evaluations.csv").write_bytes(content)
    with pytest.raises(DataError, match=f"line 3: .*{said}"):
        Table(COLUMNS, path).open()
    assert path.read_bytes() == content


@pytest.mark.parametrize(
    ("cell", "marks", "number"),
    [
        ("0,125", "", 0.125),
        ("1,125", ",", 1.125),
        ("1.234,5", ",", 1234.5),
        ("1,5E-03", ",", 0.0015),
    ],
)
def test_numbers(cell, marks, number):
    assert parse_number(cell, marks) == number


def test_tables_of_the_release_with_bare_text_and_a_name_twice(tmp_path):
    old = text_of(RECORDS).replace("space.value", "value").replace("'", "").splitlines(True)
    (tmp_path / "evaluations.csv").write_bytes("".join(old[:5]).encode())
    (tmp_path / "evaluations-8.csv").write_bytes("".join(old[5:]).encode())  # without a header
    assert plain(Table(COLUMNS, tmp_path / "evaluations.csv").open()) == plain(RECORDS)


def test_only_the_new_rows_of_another_search_are_read(tmp_path):
    one, other = (Table(COLUMNS, tmp_path / f"evaluations-{i}.csv") for i in range(2))
    for part in (RECORDS[:5], [], RECORDS[5:]):
        other.append(part)
        assert plain(one.follow()) == plain(part)


@pytest.mark.parametrize("last", ["2026-01-05 checked", "mean,,,0.5", "fine, so far"])
def test_a_last_line_of_the_user_stays(tmp_path, last):
    content = (text_of(RECORDS) + last).encode()
    (path := tmp_path / "evaluations.csv").write_bytes(content)
    assert plain(Table(COLUMNS, path).open()) == plain(RECORDS)
    assert path.read_bytes() == content + b"\n"


def test_rows_return_that_were_added_while_a_spreadsheet_had_the_file(tmp_path):
    written = Table(COLUMNS, path := tmp_path / "evaluations.csv")
    written.append(RECORDS[:2])
    edited = path.read_bytes().replace(b"\n", b",note\n")
    written.append(RECORDS[2:8])
    path.write_bytes(edited)
    written.append(RECORDS[8:])
    assert path.read_bytes().startswith(edited)
    assert plain(parsed(path.read_bytes())) == plain(RECORDS)


@pytest.mark.parametrize("separator", [" ", "\t", ","])
def test_a_table_that_r_has_written_is_read_and_continued(tmp_path, separator):
    header, *rows = csv.reader(io.StringIO(text_of(RECORDS[:8])))
    text = io.StringIO()
    writer = csv.writer(text, delimiter=separator, quoting=csv.QUOTE_ALL, lineterminator="\n")
    writer.writerows([header, *([n, *row] for n, row in enumerate(rows, 1))])
    (path := tmp_path / "evaluations.csv").write_text(text.getvalue())
    written = Table(COLUMNS, path)
    assert plain(written.open()) == plain(RECORDS[:8])
    written.append(RECORDS[8:])
    assert path.read_text().startswith(text.getvalue())
    assert plain(COLUMNS.read(path)) == plain(RECORDS)


def test_units_and_notes_without_a_name_move_no_column():
    header, *rows = text_of(RECORDS[1:]).splitlines()
    lines = [header, ",,,m/s2,,,,kg m2,,,,s", *(f"{row},seen" for row in rows)]
    assert plain(parsed("\n".join(lines).encode())) == plain(RECORDS[1:])


def test_a_fork_during_a_write_does_not_keep_the_lock(tmp_path, monkeypatch):
    flock, inherited = fcntl.flock, []

    def flock_and_inherit(descriptor, operation):
        flock(descriptor, operation)
        inherited.append(os.dup(descriptor))  # shares the lock, as a forked child's copy does

    monkeypatch.setattr(fcntl, "flock", flock_and_inherit)
    Table(COLUMNS, tmp_path / "evaluations.csv", is_shared=True).append(RECORDS)
    other = os.open(tmp_path, os.O_RDONLY)
    try:
        assert inherited
        flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        for descriptor in other, *inherited:
            os.close(descriptor)
