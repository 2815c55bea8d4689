"""The data overrule guesses from spelling; what is not taken literally is reported."""

import datetime
import gzip
import math
from pathlib import Path

import numpy as np
import pyarrow.compute as pc
import pytest
from suite_grids import mostly_slow

from paropt_hpc.errors import DataError
from paropt_hpc.train import load_dataset
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.data.tables import column_batches, delimited

ROWS = 300
NOISE = np.random.default_rng(0).random(5000).round(4)


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text, **keys):
    Path("t.csv").write_text(text)
    return load_dataset(DataConfig(train="t.csv", label="y", **keys), 0, "float32")


def load(a=lambda i: i % 7, y=lambda i: i + 0.5, name="a", rows=ROWS, **keys):
    lines = (f"{a(i)},{NOISE[i]},{y(i)}\n" for i in range(rows))
    return read(f"{name},b,y\n{''.join(lines)}", **keys)


def cycle(*words):
    return lambda i: words[i % len(words)]


def first(data):
    return data.schema["columns"][0]


def samples(data):
    return len(data.train.y) + len(data.test.y)


@pytest.mark.medium
@pytest.mark.parametrize("word", ["Na", "NA", "null", "Nan", "?", "n/a"])
def test_a_frequent_label_is_a_class(word):
    data = load(y=cycle(word, "K", "Ca"), test="t.csv")
    assert word in data.labels
    assert samples(data) == 2 * ROWS
    assert samples(load(y=cycle(word, "K", "Ca"), missing=[word])) == 200


def test_a_rare_word_for_nothing_is_reported_and_can_be_kept():
    def label(i):
        return "NA" if i % 50 == 0 else "Na" if i == 1 else "ab"[i % 2]

    data = load(y=label)
    assert data.labels.tolist() == ["a", "b", "Na"]
    assert "'NA' (6); data.categorical = ['y']" in data.description
    assert samples(load(y=label, categorical=["y"])) == ROWS


def test_the_setting_for_missing_words_takes_any_case_unless_both_occur():
    assert samples(load(y=cycle("Unknown", "a", "b"), missing=["unknown"])) == 200
    assert load(y=cycle("NA", "Na", "K"), missing=["NA"]).labels.tolist() == ["K", "Na"]


def test_words_among_few_numbers_are_classes():
    assert "because of '3+' (100); list" in load(cycle(1, 2, "3+")).description
    assert load(y=cycle("none", 1, 2)).labels.tolist() == ["1", "2", "none"]
    assert "'none' (100); data.categorical" in load(y=lambda i: i if i % 3 else "none").description


@pytest.mark.medium
@pytest.mark.parametrize(
    "words",
    [
        ("NA", "EU", ""),
        ("NA", "?", "EU"),
        ("none", "unknown", "-"),
        ("AABB", "AaBb", "aabb"),
        ("Subtotal gastrectomy", "Total gastrectomy", "Subtotal"),
        ("#1", "a", "mean"),
    ],
)
def test_frequent_values_of_a_feature_stay_apart(words):
    data = load(cycle(*words), test="t.csv")
    assert samples(data) == 2 * ROWS
    assert len(np.unique(data.test.x[:][:, 1:], axis=0)) == 3


def test_spellings_are_merged_or_kept_as_the_user_says():
    def town(i):
        return "ULM" if i in (2, 4) else ("Ulm", "Rom")[i % 2]

    data = load(town, test="t.csv")
    assert first(data)["categories"] == ["Rom", "Ulm"]
    assert "'ULM' as 'Ulm' (2); data.categorical" in data.description
    assert first(load(town, test="t.csv", categorical=["a"]))["categories"] == ["Rom", "ULM", "Ulm"]
    assert "data.any_case" in load(y=cycle("yes", "Yes", "no")).description
    assert load(y=cycle("yes", "Yes", "no"), any_case=True).classes == 2


def test_a_frequent_value_among_free_text_is_kept():
    data = load(lambda i: f"note {i}" if i % 3 else "fine", test="t.csv")
    assert first(data)["categories"] == ["fine"]
    assert "200 training cells with rare values" in data.description
    assert len(first(load(cycle(*"abcde"), max_categories=3))["categories"]) == 3


@pytest.mark.parametrize("place", [0, 4999])
def test_words_for_missing_numbers_are_named_wherever_they_are(monkeypatch, place):
    monkeypatch.setattr(delimited, "PIECE_BYTES", 20_000)
    data = load(lambda i: "n.d." if i == place else i % 7, rows=5000, test="t.csv")
    assert "say 'n.d.' count as missing numbers in 'a' (1); data.categorical" in data.description


def test_subtotals_are_known_by_their_sums():
    groups = [[(f"shop {k}", 1.5 + g + k * k) for k in range(4)] for g in range(12)]
    rows = [row for group in groups for row in [*group, ("Subtotal", sum(y for _, y in group))]]
    text = "a,y\n" + "".join(f"{a},{y}\n" for a, y in rows)
    data = read(text)
    assert samples(data) == 48
    assert "'Subtotal' (12); data.all_rows = true" in data.description
    assert samples(read(text, all_rows=True)) == 60
    assert samples(load(lambda i: "Subtotal colectomy" if i == 9 else "ab"[i % 2])) == ROWS


@pytest.mark.parametrize("column", ["a", "y"])
@pytest.mark.parametrize("measured", [30, 120, 250])
def test_a_detection_limit_is_refused_however_often(column, measured):
    with pytest.raises(DataError, match=f"'{column}' has '<6' where a number"):
        load(**{column: lambda i: 6.1 + i / 2 if i < measured else "<6"})


@pytest.mark.parametrize("rows", [ROWS, 2000])
@pytest.mark.parametrize(("name", "form"), [("wind", "{:03d}"), ("Id", "{}"), ("Id", "{}.5e-05")])
def test_a_quantity_that_looks_like_a_code(name, form, rows):
    def value(i):
        return int(360 * NOISE[-i])

    data = load(lambda i: form.format(value(i)), lambda i: value(i) + 0.5, name, rows)
    assert (first(data)["name"], first(data)["kind"]) == (name, "number")


def test_codes_whose_order_tells_nothing_are_categories():
    data = load(lambda i: f"{i % 60:05d}", lambda i: NOISE[i % 60], "zip")
    assert first(data)["kind"] == "category"
    assert "zip; data.numeric" in data.description


@pytest.mark.parametrize(("name", "classes"), [("species_richness", 1), ("species", 50)])
def test_a_name_makes_classes_only_if_it_means_them(name, classes):
    Path("t.csv").write_text(f"a,{name}\n" + "".join(f"{i % 7},{i % 50}\n" for i in range(ROWS)))
    assert load_dataset(DataConfig(train="t.csv", label=name), 0, "float32").classes == classes


@pytest.mark.parametrize("bare", [str, lambda value: value / 100])
@pytest.mark.parametrize("share", [1, 3])
def test_percentages_with_and_without_their_sign(bare, share):
    def value(i):
        return 10 + i * 7 % 80

    data = load(lambda i: f"{value(i)}%" if i % 4 < share else bare(value(i)))
    np.testing.assert_allclose(data.train.x[:], load(value).train.x[:], atol=1e-5)
    assert "in 75 cells" in data.description


def test_two_currencies_are_refused():
    assert load(lambda i: f"{i % 9} {('€', 'EUR', '')[i % 3]}").features == 2
    with pytest.raises(DataError, match=r"line 12: '¥1' in column 'a' is in ¥, but .* in \$"):
        load(lambda i: "¥1" if i == 10 else f"${i % 9}")


def test_years_of_two_digits_lie_together():
    def born(form):
        day = datetime.date(1940, 1, 1)
        return lambda i: format(day + datetime.timedelta(77 * i), form)

    data = load(born("%m/%d/%y"))
    np.testing.assert_array_equal(data.train.x[:], load(born("%Y-%m-%d")).train.x[:])
    assert "300 years of two digits, read so that the dates run from 1940-01-01" in data.description


START = datetime.datetime(2025, 3, 4, 10)
LINES = {
    "seconds": lambda i: START + datetime.timedelta(seconds=i),
    "milliseconds": lambda i: START + datetime.timedelta(milliseconds=10 * i + 1),
    "with a zone": lambda i: f"{START + datetime.timedelta(milliseconds=10 * i + 1)}+02:00",
    "epoch": lambda i: 1_700_000_000_000 + i,
    "close": lambda i: 250 + i / 1000,
    **{f"1e{n}": lambda i, n=n: f"{300 + i}e{n}" for n in (-300, -47, -41, 42, 300)},
}


def assert_straight(x):
    line = np.arange(len(x), dtype=float)
    np.testing.assert_allclose(x, (line - line.mean()) / line.std(), atol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("line", LINES)
def test_no_digits_are_lost(line):
    data = load(LINES[line], name="time", test="t.csv")
    assert_straight(data.train.x[:][:, 0])
    assert_straight(data.test.x[:][:, 0])


@pytest.mark.medium
@pytest.mark.parametrize("line", ["seconds", "epoch", "1e-47"])
def test_digits_are_kept_if_the_first_rows_show_none(monkeypatch, line):
    monkeypatch.setattr(delimited, "PIECE_BYTES", 500)
    data = load(lambda i: LINES[line](i) if i >= 100 else "", name="time", test="t.csv")
    assert_straight(data.train.x[:][100:, 0])


@pytest.mark.parametrize("line", ["epoch", "1e-300", "1e42", "1e300"])
def test_labels_and_arrays_keep_their_digits(line):
    assert_straight(load(y=LINES[line], test="t.csv").train.y)
    x = np.c_[[float(LINES[line](i)) for i in range(ROWS)], NOISE[:ROWS]]
    np.save("x.npy", x), np.save("y.npy", x[:, 1]), np.savez("t.npz", x=x, y=x[:, 1])
    on_disk = {"train": "x.npy", "test": "x.npy", "train_labels": "y.npy", "test_labels": "y.npy"}
    for keys in (on_disk, {"train": "t.npz", "test": "t.npz"}):
        found = load_dataset(DataConfig(**keys), 0, "float32").test.x[:]
        assert found.dtype == np.float32
        assert_straight(found[:, 0])


def test_the_largest_number_scales_all():
    data = load(LINES["1e42"], scale="max", test="t.csv")
    np.testing.assert_allclose(data.train.x[:][:, 0], np.arange(300, 600) / 599, rtol=1e-6)


def test_the_output_of_a_simulator():
    rows = "".join(f" {i / 8:9.4f}\t{i * i:.5E} {-i - 0.5:7.1f}\n" for i in range(50))
    end = "99.8% use with 1 task\nPairs found: 7\n" * 8
    head = "# Run 5 of the model of y\n# time  e  y\n# [s] [-] [kN]\n"
    text = f"{head}{rows}-----\n{head[26:]}{rows}Loop time of 3 s\n{end}".replace("E", "D")
    data = read(text, test="t.csv", scale="none")
    np.testing.assert_array_equal(data.train.x[:][[3, 53]], [[0.375, 9]] * 2)
    assert [column["unit"] for column in data.schema["columns"]] == ["s", ""]
    assert "has units: s, -, kN; data.all_rows" in data.description
    with pytest.raises(DataError, match="line 9: the row has 2 cells"):
        read(text.replace("0.6250", ""))


def test_texts_of_r_keep_their_spaces_and_quotes():
    words = ['"New  York"', r'"5\" nail"', '""']
    rows = "".join(f'"car {i}" {NOISE[i]} {words[i % 3]}\n' for i in range(30))
    data = read(f'"a b" "y"\n{rows}')
    assert (first(data)["name"], data.labels.tolist()) == ("a b", ['5" nail', "New York"])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("separator", "cell"),
    [(",", "{:.2f}".format), (";", lambda v: f"{v:.2f}".replace(".", ",")), (" ", "{:.2f}".format)],
)
def test_columns_of_a_wide_table_are_searched_together(monkeypatch, separator, cell):
    searches, search = [], pc.match_substring_regex
    monkeypatch.setattr(pc, "match_substring_regex", lambda *a: searches.append(1) or search(*a))
    x = np.random.default_rng(0).normal(size=(10, 500)).round(2)
    x[3, ::2] = math.nan
    rows = [[*(f"g{i}" for i in range(499)), "y"], *([*map(cell, row)] for row in x)]
    text = "".join(separator.join(row) + "\n" for row in rows).replace("nan", "NA")
    data = read(text, test="t.csv", scale="none")
    np.testing.assert_allclose(data.test.x[:][4:, :499], x[4:, :499], rtol=1e-6)
    assert len(searches) < 100


def day(v):
    return datetime.date(1950, 1, 1) + datetime.timedelta(int(15_000 * v))


NOTATIONS = {
    "percent": lambda v: f"{100 * v:.1f} %",
    "dollars": lambda v: f"{'-' * int(v < 0.2)}${9999 * v:,.2f}",
    "accounts": lambda v: f"(${v:.2f})" if v < 0.3 else f"${v:.2f}",
    "euros": lambda v: f"{999 * v:.2f} €".replace(".", ","),
    "unit": lambda v: f"{99 * v:.2f} m²",
    "iso": lambda v: str(day(v)),
    "zones": lambda v: f"{day(v)}T10:00:00.5+01:00",
    "short years": lambda v: day(v).strftime("%m/%d/%y"),
    "dotted": lambda v: day(v).strftime("%d.%m.%Y"),
}


def wide(cell, columns, odd=()):
    x = np.random.default_rng(0).random((30, columns))
    rows = [[*map(cell, row), str(i + 0.5)] for i, row in enumerate(x.tolist())]
    for place, text in enumerate(odd):
        rows[place][place] = text
    return "".join(
        "\t".join(row) + "\n" for row in [[*(f"g{i}" for i in range(columns)), "y"], *rows]
    )


@pytest.mark.medium
@pytest.mark.parametrize("notation", NOTATIONS)
def test_columns_in_one_notation_are_read_together(monkeypatch, notation):
    searches, search = [], pc.match_substring_regex
    monkeypatch.setattr(pc, "match_substring_regex", lambda *a: searches.append(1) or search(*a))
    data = read(wide(NOTATIONS[notation], 400, ["NA", ""]), test="t.csv")
    assert len(data.schema["columns"]) == 400
    assert len(searches) < 200


@pytest.mark.medium
@pytest.mark.parametrize("notation", mostly_slow(NOTATIONS, but=[0, 8]))
def test_columns_are_read_together_as_they_are_alone(monkeypatch, notation):
    other = {"percent": "55", "dollars": "12", "euros": "3 EUR", "unit": "7"}.get(notation, "?")
    text = wide(NOTATIONS[notation], column_batches._MANY, ["NA", "", other])
    together = read(text, test="t.csv")
    monkeypatch.setattr(column_batches, "_MANY", 1000)
    alone = read(text, test="t.csv")
    assert together.schema == alone.schema
    assert together.description == alone.description
    assert np.array_equal(together.test.x[:], alone.test.x[:])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("notation", "odd"), [("dollars", "¥5"), ("unit", "5 cm"), ("iso", "soon")]
)
def test_another_notation_among_many_columns_is_not_passed_over(notation, odd):
    try:
        said = read(wide(NOTATIONS[notation], 30, ["", odd])).description.partition("left out")[2]
    except DataError as error:
        said = str(error)
    assert "g1 (" in said or f"{odd!r}" in said


@pytest.mark.medium
@pytest.mark.parametrize("cell", ["(12)", "($12.00)", "$(12)", "12-"])
def test_negative_numbers_without_a_leading_minus_are_reported(cell):
    cells = cycle(cell, "-3", "5", "-1e-2")
    data = load(cells)
    assert first(data)["low"] == -12
    assert "'a': 75 cells such as (12) or 12- read as negative; data.cat" in data.description
    kept = load(cells, categorical=["a"])
    assert cell in first(kept)["categories"]
    assert "negative" not in kept.description
    assert "'y': 75 cells such as (12)" in load(y=cells).description


@pytest.mark.parametrize("mark", ".,")
def test_spellings_of_one_number_are_reported(mark):
    versions = cycle("1.1", "1.2", "1.9", "1.10", "1.20")
    rows = "".join(f"{versions(i)};{NOISE[i]};{versions(i + 1)}\n" for i in range(2000))
    text = "a;b;y\n" + rows.replace(".", mark)
    said = "read '1.10' as '1.1' (400), '1.20' as '1.2' (400)".replace(".", mark)
    data = read(text)
    assert (first(data)["low"], first(data)["high"]) == (1.1, 1.9)
    for name in "ay":
        assert f"{name!r}: {said}, the same number; data.categorical" in data.description
    kept = read(text, categorical=["a", "y"])
    assert len(first(kept)["categories"]) == len(kept.labels) == 5
    assert "the same number" not in kept.description


@pytest.mark.parametrize(
    "cell",
    [
        lambda i: f"{i % 30 / 20 - 0.5:.2f}",
        lambda i: f"{i % 30 / 4:#.3g}",
        lambda i: f"{i // 2 / 10:.{1 + i % 2}f}" if i < 40 else NOISE[i],
        cycle("1", "1.0", "2.50", "NA"),
    ],
)
def test_ordinary_numbers_need_no_remark(cell):
    said = load(cell).description
    assert "the same number" not in said
    assert "negative" not in said


def test_times_are_converted_to_the_first_zone():
    zones = ["12:{:02}:00+02:00", "10:{:02}:00Z", "04:{:02}:00-0600", "12:{:02}:00"]
    found = first(load(lambda i: "2024-05-01T" + zones[i % 4].format(i % 60)))
    noon = (datetime.date(2024, 5, 1) - datetime.date(1970, 1, 1)).days + 0.5
    assert [found["low"], found["high"]] == pytest.approx([noon, noon + 59 / 1440], abs=1e-9)


def test_names_are_no_numbers_of_fortran():
    assert load(y=cycle("3D1", "1D2", "10D1")).labels.tolist() == ["10D1", "1D2", "3D1"]
    assert first(load(cycle("1.5d1", "3D+01", "2.0D-01")))["high"] == 30


@pytest.mark.parametrize("name", ["Car {}".format, lambda i: 3 * i + 2])
def test_row_names_of_r_between_commas_without_quotes(name):
    data = read("a,y\n" + "".join(f"{name(i)},{NOISE[i]},{i}.5\n" for i in range(ROWS)))
    assert [column["name"] for column in data.schema["columns"]] == ["a"]
    assert first(data)["high"] == NOISE[:ROWS].max()


@pytest.mark.parametrize("row", ["{0}.5,7,{0}", "{0}.5,1,{0:03}.50", "Doe{0}, J.,{0}.5"])
def test_a_comma_in_a_cell_is_no_sign_of_row_names(row):
    with pytest.raises(DataError, match="the row has 3 cells, the header 2"):
        read("a,y\n" + "".join(row.format(i) + "\n" for i in range(ROWS)))


def test_the_time_in_a_commented_header_is_no_row_number():
    assert first(load(lambda i: i, name="# Time"))["name"] == "# Time"


def test_a_name_between_spaces_may_begin_like_a_comment():
    rows = (f"{cycle('#ff0000', '#00ff00', 'blue')(i)} {NOISE[i]} {i}.5\n" for i in range(ROWS))
    data = read(f"colour b y\n{''.join(rows)}# step 5\n#colour b y\n")
    assert samples(data) == ROWS
    assert first(data)["categories"] == ["#00ff00", "#ff0000", "blue"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (lambda: b"a," * 100_000 + b"y\n", "has 100,001 columns, and a table may have 100,000"),
        (lambda: b"a" * (1 << 25), "line of more than 16,777,216 characters"),
        (lambda: b"a,y\n" + b"1,2\n" * 500 + b"a" * (1 << 25), "line of more than"),
    ],
)
def test_limits(content, cause):
    Path("t.csv").write_bytes(gzip.compress(content(), 1))
    with pytest.raises(DataError, match=cause):
        load_dataset(DataConfig(train="t.csv", label="y"), 0, "float32")
