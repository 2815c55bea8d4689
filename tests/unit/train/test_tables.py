"""Tables as people save them give the data set of the clean file, or a message with the line."""

import datetime
import gzip
import random
from contextlib import suppress
from pathlib import Path

import numpy as np
import openpyxl
import pyarrow as pa
import pytest
from pyarrow import parquet

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.runs import memory_check as memory
from paropt_hpc.train import load_dataset
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.data.tables import delimited
from paropt_hpc.train.data.tables.parsing import parse_dates, parse_numbers

HEADER = ["town", "area", "sold", "price"]
ROWS = [
    [
        ("Köln", "Bonn", "Ulm")[i % 3],
        None if i % 9 == 4 else 40.25 + i * 7 % 31,
        datetime.date(2024, 1 + i % 12, 1 + i % 28),
        1000.5 + 997 * i,
    ]
    for i in range(60)
]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=[1 << 21, 500])
def _pieces(request, monkeypatch):
    monkeypatch.setattr(delimited, "PIECE_BYTES", request.param)


def written(sep=",", number="{}", date="%Y-%m-%d", gap=""):
    forms = {float: number, datetime.date: f"{{:{date}}}", type(None): gap, str: "{}"}
    return "".join(sep.join(forms[type(c)].format(c) for c in r) + "\n" for r in [HEADER, *ROWS])


def load(content=None, train="t.csv", label="price", **keys):
    if content is not None:
        Path(train).write_bytes(content if isinstance(content, bytes) else content.encode())
    return load_dataset(DataConfig(train=train, label=label, **keys), 0, "float32")


def with_column(name, cell, rows=200):
    return f"{name},x,price\n" + "".join(f"{cell(i)},{i * 7 % 11},{i}.5\n" for i in range(rows))


def assert_as_clean(data):
    clean = load(CLEAN, "clean.csv")
    assert data.target == clean.target
    np.testing.assert_array_equal(data.train.x[:], clean.train.x[:])
    np.testing.assert_array_equal(data.test.y, clean.test.y)


CLEAN = written()
FORMS = {
    "german": written(";", "{:,} €", "%d/%m/%y").translate({44: 46, 46: 44, 47: 46}).encode(),
    "decimal commas": "sep=;\n" + written(";").replace(".", ","),
    "american": written(",", '"${:,}"', "%m/%d/%Y", "N/A"),
    "spaces": written(", ", date='"%b %d, %Y"', gap="-"),
    "utf-16": written("\t").replace("\n", "\r\n").encode("utf-16"),
    "mark": CLEAN.encode("utf-8-sig"),
    "mac": CLEAN.replace("\n", "\r"),
    "packed": gzip.compress(CLEAN.encode()),
    "title": "Sales, by town\nTarget:,price,,\n\n" + CLEAN,
    "empty rows": CLEAN.replace("\n", "\n\n,,,\n  \n"),
    "empty column": CLEAN.replace("\n", ",\n"),
    "case": CLEAN.replace("price", " PRICE").replace("Bonn", "BONN ", 3),
    "footer": CLEAN + "Total,1,,2\n\nSource: our books\n",
    "unnamed total": CLEAN + f",,,{sum(row[3] for row in ROWS)}\n",
    "units": CLEAN.replace("\n", "\n,m²,,€\n", 1),
    "aligned": "# sales by price\n# "
    + written("  \t ", gap="NA").replace("\nUlm", "\n # a\n  Ulm"),
    "R": '"town" "area" "sold" "price"\n'
    + "".join(
        f'"{n}" {line}\n' for n, line in enumerate(written(" ", gap="NA").split("\n")[1:-1], 1)
    ),
    "joined": CLEAN.replace("\nUlm", "\ntown,area,sold,price\nUlm", 1),
}


def test_a_clean_table():
    data = load(CLEAN, test="t.csv", scale="none")
    assert data.description == (
        "t.csv: 120 rows (60 for testing), 3 columns (1 numeric, 1 categorical, 1 of dates, "
        "1 with empty cells); label price: regression; left out: nothing"
    )
    mean = np.mean([row[1] for row in ROWS if row[1]])
    for part in data[:2]:
        np.testing.assert_allclose(
            part.x[[0, 4]], [[40.25, 19723, 0, 0, 1, 0], [mean, 19848, 1, 1, 0, 0]]
        )
        assert part.y[1] * data.target[1] + data.target[0] == pytest.approx(1997.5, abs=0.01)


@pytest.mark.medium
@pytest.mark.usefixtures("_pieces")
@pytest.mark.parametrize("form", FORMS)
def test_forms_of_csv(form):
    assert_as_clean(load(FORMS[form]))


def test_parquet_whatever_its_name():
    rows = [dict(zip(HEADER, row, strict=True)) | {"tags": [1]} for row in ROWS]
    parquet.write_table(pa.Table.from_pylist(rows), "export")
    assert_as_clean(load(train="export"))


def test_a_workbook_with_several_sheets():
    book = openpyxl.Workbook()
    book.active.append(["Read me"])
    sheet = book.create_sheet("2024")
    for row in [[], ["Sales"], HEADER, [None, "m²", None, "€"], *ROWS, ["Total", None, None, 5]]:
        sheet.append([None, *row])
    book.save("t.xlsx")
    assert_as_clean(load(train="t.xlsx"))
    book.copy_worksheet(sheet)["C9"] = "big"
    book.save("t.xlsx")
    with pytest.raises(DataError, match="2024, 2024 Copy all have price; choose one with --sheet"):
        load(train="t.xlsx")
    with pytest.raises(DataError, match="'2024 Copy', row 9: column 'area' has 'big'"):
        load(train="t.xlsx", sheet="2024 copy")


@pytest.mark.medium
@pytest.mark.usefixtures("_pieces")
@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ("Ulm,4o,2024-01-01,5", "'area' has '4o' where a number"),
        ("Ulm,40,2024-01-01,ask", "'price' has 'ask'"),
        ("Ulm,40,soon,5", "'soon' where a date"),
        ("Ulm,1e99,2024-01-01,5", "infinite"),
        ("Ulm,40,5,2024-01-01,5", "5 cells, the header 4"),
        ("Ulm,40", "2 cells"),
        ('"Ulm,40,2024-01-01,5', "quotation is not closed"),
    ],
)
def test_a_fault_is_named_with_its_line(row, cause):
    with pytest.raises(DataError, match=f"t.csv, line 64: .*{cause}"):
        load(f"Title\n{CLEAN}\n{row}\nUlm,1,2024-01-01,5\n")


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("\n", "is empty"),
        ("a,price\n", "no rows below"),
        ("1,2\n3,4\n", "add a first row"),
        ("a,prices\n3,4\n", "did you mean 'prices'"),
        ("price,a,price\n1,2,3\n", "two columns are named 'price'"),
        ("a,price\n1,2\n3,2\n", "only the value 2"),
        ("a;price\n1;1.234\n", "line 2: '1.234' .* decimals or thousands"),
        ("a\tprice\n1\t410\n2\t1.234\n", "line 3: '1.234' .* decimals or thousands"),
    ],
)
def test_unusable_tables(content, cause):
    with pytest.raises(DataError, match=cause):
        load(content)


@pytest.mark.medium
@pytest.mark.usefixtures("_pieces")
@pytest.mark.parametrize(
    ("name", "cell", "features", "said"),
    [
        ("", str, 1, "column 1 (row number)"),
        ("patient", str, 1, "patient (row number)"),
        ("day", str, 2, "nothing"),
        ("OrderId", lambda i: i * i, 1, "OrderId (identifier"),
        ("shop_id", lambda i: i % 4, 5, "1 categorical"),
        ("note", lambda i: f'"call {i},\nsaid ""no"""', 1, "free text"),
        ("nail", lambda i: f'{i % 3}" long', 4, "200 rows"),
        ("children", lambda i: "3+" if i > 180 else i % 3, 5, "1 categorical"),
        ("late", lambda i: "ab"[i % 2] * (i > 150), 4, "1 categorical"),
        ("rating", lambda i: ("good", "average")[i % 2], 3, "200 rows"),
        ("gene", lambda i: ("AA", "Aa", "aa")[i % 3], 4, "nothing"),
        ("clock", lambda i: 10**12 + i % 7, 2, "nothing"),
        ("when", lambda i: f"{i // 10 + 1}/1/2024", 2, "1 of dates"),
        ("year", lambda i: 0.1, 1, "year (constant)"),
        ("x", lambda i: i % 5, 2, "2 numeric"),
    ],
)
def test_kinds_of_columns(name, cell, features, said):
    data = load(with_column(name, cell))
    assert said in data.description
    assert data.features == features


@pytest.mark.usefixtures("_pieces")
def test_a_code_page_must_be_named():
    table = with_column("stage", lambda i: "小成老"[i % 3] if i > 99 else "a").encode("shift_jis")
    with pytest.raises(DataError, match=r"t\.csv, line 102: .* UTF-8, or .* data\.encoding"):
        load(table, label="stage")
    assert load(table, label="stage", encoding="shift_jis").labels.tolist() == [*"a小成老"]


@pytest.mark.parametrize("name", ["load", "threads", "rpm"])
def test_a_swept_column_is_a_feature(name):
    table = with_column(name, str)
    assert load(table, label="x").features == 2
    with pytest.raises(DataError, match=rf"{name}' counts up .* data\.numeric .* data\.ignore"):
        load(table)  # the price rises with every row
    assert (load(table, numeric=[name]).features, load(table, ignore=[name]).features) == (2, 1)


def test_a_counter_must_not_give_classes_away():
    with pytest.raises(DataError, match="sorted by the label"):
        load("plant,x,price\n" + "".join(f"{i},{i % 7},{'201'[i // 10]}\n" for i in range(30)))


@pytest.mark.parametrize("empty", [0, 190])
@pytest.mark.usefixtures("_pieces")
def test_the_order_of_day_and_month_is_not_guessed(empty):
    table = with_column("when", lambda i: f"1/{i % 2 + 1}/2024" * (i >= empty))
    with pytest.raises(DataError, match=r"'when' may begin .* data\.day_first"):
        load(table)
    for day_first, days in ((True, 31), (False, 1)):
        column = load(table, day_first=day_first).schema["columns"][0]
        assert column["high"] - column["low"] == days


def test_the_user_has_the_last_word():
    table = with_column("id", lambda i: i or -999)
    assert load(table, numeric=["ID"], ignore=["x"], missing=["-999"], test="t.csv").features == 2
    assert load(table, categorical=["x"]).features == 11
    assert load(table, label="x").labels.tolist() == [*range(11)]
    assert load(table, label="x", task="regression").regression
    assert load("a;price\n" + "1;1.000\n2;2.000\n" * 5, decimal=",").labels.tolist() == [1000, 2000]
    russian = with_column("да", lambda i: "ав"[i % 2]).encode("cp1251")
    assert load(russian, label="да", encoding="cp1251").classes == 2


def test_numbers_and_dates():
    cells = {"(1,234.5)": -1234.5, "\u22125 %": -0.05, "1'000": 1000, "1,00,000": 1e5, "2-": -2}
    cells |= {"-$3": -3, "1.0D-03": 0.001, "1,5": np.nan, "1 2": np.nan, "1-2": np.nan}
    np.testing.assert_array_equal(parse_numbers(pa.array([*cells]), "."), [*cells.values()])
    noon = ["1970-01-02T12:00:00.0Z", "2.1.70 12:00", "2 January 1970 12:00 PM"]
    assert parse_dates(pa.array(noon), "%d-%m").tolist() == [1.5] * 3


def test_a_table_that_cannot_fit_is_refused(monkeypatch):
    monkeypatch.setattr(memory, "_cgroup_limit", lambda: 1000)
    with pytest.raises(ConfigError, match=r"t\.csv, with about .* data\.ignore"):
        load(CLEAN)
    with pytest.raises(ConfigError, match=r"t\.csv, with 2,001 columns, needs"):
        load("a," * 2000 + "price\n")


@pytest.mark.medium
def test_damaged_tables_give_finite_features_or_a_message():
    draw, loaded = random.Random(0), 0
    for _ in range(100):
        content = bytearray(CLEAN[:500].rpartition("\n")[0].encode())
        for _ in range(draw.randint(1, 3)):
            content[draw.randrange(len(content))] = draw.choice(b'",;\n\r\0\xff .-e9#')
        with suppress(DataError):
            assert np.isfinite(load(bytes(content)).train.x[:]).all()
            loaded += 1
    assert loaded


@pytest.mark.medium
@pytest.mark.parametrize(
    ("saved", "clean"),
    [("{}.5 m²", "{}.5"), ('"{},5km/h"', "{}.5"), ("201410{}T063000", "2014-10-{} 06:30:00")],
)
def test_units_and_compact_dates(saved, clean):
    def features(form):
        return load(with_column("a", lambda i: form.format(10 + i % 19)), test="t.csv").test.x[:]

    np.testing.assert_array_equal(features(saved), features(clean))


def test_another_unit_is_not_taken_for_the_trained_one():
    Path("new.csv").write_text(with_column("a", "{} g".format))
    with pytest.raises(DataError, match=r"new\.csv, line 2: column 'a' has '0 g'"):
        load(with_column("a", "{} kg".format), test="new.csv")


@pytest.mark.parametrize(
    ("name", "values", "classes"),
    [("y", ["01", "02", "10"], True), ("y", [0, 1, 2], True), ("price", [100, 250, 900], False)],
)
def test_few_labels(name, values, classes):
    rows = 8 if classes else 60
    data = load(
        with_column("y", lambda i: values[i % 3], rows).replace("y,x,price", f"{name},x,z"),
        label=name,
    )
    assert data.labels.tolist() == values if classes else data.regression


def test_long_codes_that_are_stored_as_floats_keep_their_category():
    codes = [123456789012345, 30000000000]
    columns = {"shop_id": np.array(codes, float), "x": [0, 7], "price": [0.5, 1.5]}
    parquet.write_table(pa.table(columns), "new.parquet")
    data = load(with_column("shop_id", lambda i: codes[i % 2]), test="new.parquet")
    np.testing.assert_array_equal(data.test.x[:], data.train.x[:2])
