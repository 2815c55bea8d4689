"""Tables of spreadsheets, simulators and R give the same names and rows."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc._util import table_layout
from paropt_hpc._util.decimal_numbers import parse_number
from paropt_hpc.errors import DataError
from paropt_hpc.runs.table_reader import parse_table, read_table

VALUES = [[0.5, 20.25], [1.5, 21.5], [2.5, 23.0], [3.5, -4.0]]


def body(form):
    return "".join(form.format(*row, n=n) + "\n" for n, row in enumerate(VALUES, 1))


FORMS = {
    "commas": ("time,temp\n" + body("{},{}"), ""),
    "commas and spaces": ("time, temp\n" + body("{}, {}"), ""),
    "semicolons": ("sep=;\ntime;temp\n" + body("{};{}").replace(".", ","), ""),
    "title": ('A 5" pipe\n\ntime,temp\n' + body("{},{}"), ""),
    "units": ("time,temp\ns,°C\n" + body("{},{}"), "s °C"),
    "spaces": ("  time   temp\n" + body("{:8.2f} {:8.2f}  "), ""),
    "spaces and decimal commas": ("time temp\n" + body("{} {}").replace(".", ","), ""),
    "several tabs": ("time\ttemp\n" + body("{}\t\t{}"), ""),
    "fortran": ("time temp\n" + body("{:.4E} {:.4E}").replace("E", "D"), ""),
    "comments": ("# temp log\n# made today by us\n# time temp\n" + body("{} {}\n# ok"), ""),
    "commented units": ("#time temp\n# [s] [K]\n" + body("{} {}"), "s K"),
    "bare units": ("time temp\ns K\n" + body("{} {}"), "s K"),
    "rule": ("time temp\n---- ----\n" + body("{} {}"), ""),
    "R": ('"time" "temp"\n' + body('"{n}" {} {}'), ""),
    "R with tabs": ("time\ttemp\n" + body("gene{n}\t{}\t{}"), ""),
    "R with commas": ('"time","temp"\n' + body('"car {n}",{},{}'), ""),
}


def columns(table, names=("time", "temp")):
    places = [table.find(name) for name in names]
    whole = [row.cells for row in table.rows if len(row.cells) == len(table.names)]
    return [[parse_number(cells[i], table.decimal) for i in places] for cells in whole]


@pytest.mark.parametrize("wanted", [(), ["Temp"], ["time", "temp"]])
@pytest.mark.parametrize("form", FORMS)
def test_forms(form, wanted):
    text, units = FORMS[form]
    table = parse_table(text, wanted)
    assert columns(table) == VALUES
    assert len(table.rows) == len(VALUES)
    assert " ".join(table.units).strip() == units


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32", "cp1252"])
def test_encodings(tmp_path, encoding):
    (tmp_path / "t").write_bytes(FORMS["units"][0].replace("\n", "\r\n").encode(encoding))
    table = read_table(tmp_path / "t", encoding="cp1252")
    assert (table.names, table.units) == (["time", "temp"], ["s", "°C"])
    assert table.rows[0] == (3, ["0.5", "20.25"])


@pytest.mark.parametrize(
    ("cell", "marks", "number"),
    [
        ("1,234", ",", 1.234),
        ("1,234e3", ".", 1234),
        ("1 234,567", ".", 1234.567),
        ("1.234.567", "", 1234567),
        ("1'234.5", ",", 1234.5),
    ],
)
def test_numbers_with_groups_of_digits(cell, marks, number):
    assert parse_number(cell, marks) == number


@pytest.mark.parametrize("before", [0, 95, 203, 1000])
def test_a_table_inside_a_log(before):
    log = "reading atoms, 5 of them\n" * before + "print custom time temp\nrun 100\nsetting up\n"
    table = parse_table(log + FORMS["spaces"][0] + 'Loop of 5" took 3 s\n', ["time", "temp"])
    assert columns(table) == VALUES
    assert [row.line - before for row in table.rows] == [5, 6, 7, 8, 9]


@pytest.mark.parametrize("header", ["% time (s)   wall temp (K)", "time (s) wall_temp (K)"])
def test_names_with_spaces_between_spaces(header):
    names = ["time (s)", "wall temp (K)"]
    assert columns(parse_table(f"{header}\n" + body("{} {}"), names), names) == VALUES


@pytest.mark.parametrize("form", ["{} {}", "{},{}", "{};{}"])
def test_without_a_header_columns_are_numbered(form):
    assert columns(parse_table(body(form)), ["column 1", "column 2"]) == VALUES


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("a,b\nNA,NA\n1,2\n3,4\n", ["NA", "NA"]),
        ("a,b\n<6,low\n1,2\n3,4\n", ["<6", "low"]),
        ("a,b\nUlm,ask\nBonn,2\nRom,4\n", ["Ulm", "ask"]),
        ("a,b\nlow,\n1,2\nlow,4\n", ["low", ""]),
        ("a,b\n7,2,5\n3,4,5\n", ["7", "2", "5"]),
        ("a,b\n1,2,\n2,4,\n", ["1", "2", ""]),
        ("a\n2.5 kg\n1\n2\n", ["2.5 kg"]),
        ("a\nvery good\nnot bad\n", ["very good"]),
    ],
)
def test_data_are_neither_units_nor_row_names(text, first):
    table = parse_table(text, ["a"])
    assert (table.names[0], table.rows[0].cells) == ("a", first)


def test_one_column_of_r():
    table = parse_table('"a"\n"1";0,5\n"2";0,25\n', ["a"])
    assert columns(table, ["a"]) == [[0.5], [0.25]]


def test_limits(monkeypatch, tmp_path):
    for separator in ", ":
        with pytest.raises(DataError, match="has 100,001 columns"):
            parse_table(separator.join(["a"] * 100_001))
    monkeypatch.setattr(table_layout, "MAX_LINE", 10)
    with pytest.raises(DataError, match="more than 10 characters"):
        parse_table("a" * 11)
    with pytest.raises(DataError, match="cannot read"):
        read_table(tmp_path / "none")


@settings(max_examples=300, derandomize=True)
@given(st.text('a1 ,;"#%-[]\t\n\r\0\\', max_size=40))
def test_any_text_gives_a_table_or_a_message(text):
    try:
        table = parse_table(text, ["a"])
    except DataError:
        return
    assert len(table.names) == len(table.units) > 0
    assert all(any(row.cells) for row in table.rows)
