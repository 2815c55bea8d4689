import io
import os
import subprocess
import sys
import tarfile
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np
import openpyxl
import pytest

from paropt_hpc.cli import main
from paropt_hpc.comm import SerialCommunicator
from paropt_hpc.train import load_model, read_summary
from paropt_hpc.train.data import read_digits

HOUSES = "id,area,town,price,kind\n" + "".join(
    f"{i},{i % 97}.5,{('Ulm', 'Köln')[i % 2]},{1000 * (i % 97) + 50_000 * (i % 2)},"
    f"{('=1+1', 'groß')[i % 2]}\n"
    for i in range(600)
)


@pytest.fixture
def paropt(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("paropt_hpc.cli.train.plot_training", lambda folder: folder)
    monkeypatch.setattr("paropt_hpc.cli.train.world", SerialCommunicator)
    Path("houses.csv").write_text(HOUSES)

    def run(command, status=0):
        with pytest.raises(SystemExit) as ended:
            main(command.split())
        printed = capsys.readouterr()
        assert ended.value.code == status, printed.err
        return printed

    return run


@pytest.mark.medium
def test_prices_in_the_users_units_and_dialect(paropt):
    said = paropt("train houses.csv --label price --ignore kind").err
    assert "regression; left out: kind (ignored), id (identifier" in said
    Path("new.csv").write_text("TOWN;note;Area\nköln;@x;20,50\nUlm;-1;70,5\nRom;;\n", "cp1252")
    out, err = paropt("predict runs/houses new.csv --encoding cp1252")
    cells, prices = zip(*(line.rsplit(";", 1) for line in out.splitlines()), strict=True)
    assert cells == ("TOWN;note;Area", "köln;'@x;20,50", "Ulm;-1;70,5", "Rom;;")
    assert prices[0] == "predicted_price"
    found = [float(price.replace(",", ".")) for price in prices[1:3]]
    assert found == pytest.approx([70_000] * 2, rel=0.05)
    assert "'Rom'" in err
    assert "empty cells in area" in err
    columns = {"town": ["Köln", "Ulm"], "area": [20.5, 70.5]}
    assert load_model("runs/houses").predict(columns) == pytest.approx(found, rel=1e-5)


@pytest.mark.medium
def test_text_labels_go_to_a_new_file_or_none(paropt):
    paropt("train houses.csv --label kind --ignore price")
    paropt("predict runs/houses houses.csv -o out.csv")
    lines = Path("out.csv").read_text().splitlines()
    assert [line.split(",")[-1] for line in lines[1:]] == ["'=1+1", "groß"] * 300
    assert "exists already" in paropt("predict runs/houses out.csv -o houses.csv", 2).err
    assert Path("houses.csv").read_text() == HOUSES
    for text, cause in (("area\n1\n", "no column 'town'"), ("area,town\nbig,Ulm\n", "line 2")):
        Path("new.csv").write_text(text)
        assert cause in paropt("predict runs/houses new.csv -o none.csv", 2).err
    assert not Path("none.csv").exists()


@pytest.mark.medium
def test_a_known_category_is_no_row_of_totals(paropt):
    Path("t.csv").write_text("rating,label\n" + "good,yes\naverage,no\n" * 50)
    Path("new.csv").write_text("rating\ngood\nAverage\n")
    paropt("train t.csv")
    assert paropt("predict runs/t new.csv").out == "rating,predicted_label\ngood,yes\nAverage,no\n"


def test_a_failed_export_is_not_taken_for_settings(paropt):
    Path("export.txt").touch()
    assert "export.txt is empty" in paropt("train export.txt", 2).err


def test_libsvm_keeps_its_first_index(paropt):
    Path("wide.txt").write_text("1 0:1\n-1 1:1\n" * 100 + "1 5000:1\n")
    paropt("train wide.txt --set model.name=softmax")
    Path("new.txt").write_text("1:1 9000:1\n")
    assert paropt("predict runs/wide new.txt").out == "predicted\n-1\n"


@pytest.mark.medium
def test_sequences(paropt):
    y = np.arange(200) % 2
    np.savez("s.npz", values=np.repeat(y + 1, y + 1), offsets=np.r_[0, np.cumsum(y + 1)], y=y)
    paropt("train s.npz --set model.name=embedding-bag")
    assert paropt("predict runs/s s.npz").out.split()[1:] == ["0", "1"] * 100


def test_a_model_of_a_release_takes_arrays_and_bare_numbers(paropt):
    with tarfile.open(
        Path(__file__).parents[2] / "fixture/releases/9670a7c/training.tar.xz"
    ) as tar:
        name = next(name for name in tar.getnames() if name.endswith("model.npz"))
        Path("model.npz").write_bytes(tar.extractfile(name).read())
    x = read_digits()[0][:20]
    np.save("x.npy", x.reshape(-1, 8, 8))
    np.savez("x.npz", X=x)
    np.savetxt("x.csv", x, delimiter=",")
    for name in ("x.npy", "x.npz", "x.csv"):
        lines = paropt(f"predict model.npz {name}").out.splitlines()[1:]
        assert [int(line[-1]) for line in lines] == load_model("model.npz").predict(x).tolist()
    assert "64 features" in paropt("predict model.npz houses.csv", 2).err


@pytest.mark.medium
def test_the_ranks_of_a_node_share_one_reading(tmp_path):
    (tmp_path / "t.csv").write_text(HOUSES * 40)
    code = """
import sys
from paropt_hpc.comm import world
from paropt_hpc.train.config import DataConfig
from paropt_hpc.train.data import load_dataset, load_together
with world() as comm:
    given = DataConfig(train="t.csv", label="kind"), 0, "float32"
    data = load_together(comm, *given)
    assert ("pyarrow" in sys.modules) == (comm.rank == 0)
    assert data.facts() == load_dataset(*given).facts()
"""
    launcher = os.environ.get("PAROPT_MPIEXEC", "mpiexec").split()
    command = [*launcher, "-n", "2", sys.executable, "-c", code]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=120)


@pytest.mark.medium
def test_a_workbook_gives_the_predictions_of_csv_also_in_a_notebook(paropt):
    paropt("train houses.csv --label price --ignore kind")
    Path("new.csv").write_text("id,area,town\n30000000000,20.5,Ulm\n")
    book = openpyxl.Workbook()
    book.active.append(["id", "area", "town"])
    book.active.append([30000000000, 20.5, "Ulm"])
    book.save("new.xlsx")
    with redirect_stdout(io.StringIO()) as out:
        paropt("predict runs/houses new.xlsx")
    assert out.getvalue() == paropt("predict runs/houses new.csv").out


@pytest.mark.medium
def test_prices_of_many_towns_are_learnt_from_a_small_table(paropt):
    rows = "".join(f"t{i % 100},{i % 97},{i % 97 + i * 37 % 100}\n" for i in range(1500))
    Path("towns.csv").write_text("town,area,price\n" + rows)
    paropt("train towns.csv --label price")
    assert read_summary(Path("runs/towns"))["test_r2"] > 0.97


def train_on(paropt, a, y, head="a,y\n", options=""):
    """Train on the numbers 10 to 90, as `a` and `y` write them."""
    values = [10 + i * 7 % 81 for i in range(300)]
    Path("t.csv").write_text(head + "".join(f"{a(v)},{y(v)}\n" for v in values))
    return paropt(f"train t.csv --label y --set train.epochs=30 {options}")


def ask(paropt, text, options="", status=0):
    Path("new.csv").write_text(text)
    out, err = paropt(f"predict runs/t new.csv {options}", status)
    return [line.rpartition(",")[2] for line in out.splitlines()[1:]], err


@pytest.mark.medium
@pytest.mark.parametrize(
    ("trained", "asked", "said"),
    [
        ("{}%".format, "50 %", ""),
        ("{}%".format, "50", "1 cell without it, read 50 as 50%"),
        ("{}%".format, "0.5", "1 cell without it, read 0.5 as 50%"),
        (str, "50%", "read 50% as 50"),
        (lambda v: v / 100, "50%", "read 50% as 0.5"),
        ("${}".format, "50 USD", ""),
        ("${}".format, "50", ""),
        (str, "50 €", "written without €"),
    ],
)
def test_another_notation_is_converted(paropt, trained, asked, said):
    train_on(paropt, trained, lambda v: 2 * v + 0.5)
    (found,), err = ask(paropt, f"a\n{asked}\n")
    assert float(found) == pytest.approx(100.5, abs=5)
    assert said in err if said else not err


@pytest.mark.medium
@pytest.mark.parametrize(
    ("trained", "head", "asked", "cause"),
    [
        (
            "${}".format,
            "a,y\n",
            "¥50",
            "line 2: '¥50' in column 'a' is in ¥, but the column is in $",
        ),
        ("{} €".format, "a,y\n", "50%", "is in %"),
        (lambda v: f"{v - 10}%", "a,y\n", "0.5", "may mean 0.5 % or 50 %"),
        (str, "a,y\n", "1,5\n2,5", "the row has 2 cells, the header 1"),
        (str, "a,y\nkg,m\n", "g\n50\n60", "is in g, but the model was trained in kg"),
        (str, "a,y\nkg,m\n", "50 kg\n60 g", "'60 g' where a number"),
    ],
)
def test_what_cannot_be_converted_is_refused(paropt, trained, head, asked, cause):
    train_on(paropt, trained, lambda v: v + 0.5, head)
    assert cause in ask(paropt, f"a\n{asked}\n", status=2)[1]


@pytest.mark.medium
@pytest.mark.parametrize(("before", "after"), [("", "%"), ("$", ""), ("", " €"), ("", " m²")])
def test_the_answer_is_written_like_the_label(paropt, before, after):
    train_on(paropt, str, lambda v: f"{before}{v}.5{after}")
    (found,), _ = ask(paropt, "a\n60\n")
    number = found.removeprefix(before).removesuffix(after)
    assert found == before + number + after
    assert float(number) == pytest.approx(60.5, abs=3)
    assert load_model("runs/t").predict({"a": [60]}) == pytest.approx([float(number)], rel=1e-4)


def test_numbers_far_outside_are_counted_and_still_predicted(paropt):
    train_on(paropt, lambda v: 100 * v, lambda v: v + 0.5)
    assert not ask(paropt, "a\n500\n12000\n")[1]
    found, err = ask(paropt, "a\n5000\n3.5\n-999\n4000000\n")
    assert np.isfinite([*map(float, found)]).sum() == 4
    assert "'a' has 3 values far outside the training's 1000 to 9000, such as 3.5" in err


@pytest.mark.medium
def test_short_years_are_those_of_the_training(paropt):
    train_on(paropt, lambda v: f"{1900 + v}-03-25", lambda v: v + 0.5)
    (found,), err = ask(paropt, "a\n03/25/55\n")
    assert (float(found), err) == (pytest.approx(55.5, abs=3), "")
    assert "1910-03-25 to 1990-03-25, such as 2155-03-25" in ask(paropt, "a\n2155-03-25\n")[1]


def test_units_that_the_training_lacked_are_named(paropt):
    train_on(paropt, str, lambda v: v + 0.5)
    assert "has units: kg; --all-rows" in ask(paropt, "a\nkg\n50\n60\n")[1]


@pytest.mark.medium
def test_every_row_is_kept(paropt):
    train_on(paropt, str, lambda v: v + 0.5)
    text = "name,a\n,kg\nx,20\n,\nname,a\nSubtotal gastrectomy,35\ny,40\nTotal,95\n"
    found, err = ask(paropt, text)
    assert [bool(cell) for cell in found] == [False, True, False, False, True, True, False]
    assert "no prediction for 3 rows" in err
    assert all(ask(paropt, "name,a\nx,20\ny,30\nTotal,50\n", "--all-rows")[0])
    assert all(ask(paropt, "name,a\nShell,20\nEni,30\nTotal,45\n")[0])
    assert [*map(bool, ask(paropt, "a\n20\n\n30\n\n")[0])] == [True, False, True]


def test_columns_between_spaces_are_answered_so(paropt):
    train_on(paropt, str, lambda v: "ab"[v > 50])
    Path("new.dat").write_text('"note" "a"\n"1" "very low" 12\n"2" "" 88\n')
    assert (
        paropt("predict runs/t new.dat").out
        == '"" "note" "a" "predicted_y"\n1 "very low" 12 a\n"2" "" "88" "b"\n'
    )


def test_probabilities(paropt):
    assert "warning" not in train_on(paropt, str, lambda v: ("low", "high")[v > 50]).err
    Path("new.csv").write_text("a\n12\n50.5\n88\n")
    header, *rows = paropt("predict runs/t new.csv --probabilities").out.splitlines()
    assert header == "a,predicted_y,probability_high,probability_low"
    shares = np.array([row.split(",")[2:] for row in rows], float)
    assert shares[0, 0] < 0.01 < shares[1, 0] < 0.99 < shares[2, 0]
    np.testing.assert_allclose(shares.sum(axis=1), 1, rtol=1e-5)
    found = load_model("runs/t").predict_proba({"a": [12, 50.5, 88]})
    np.testing.assert_allclose(found, shares, rtol=1e-5)


def test_a_useless_classifier_says_so(paropt):
    rows = (
        f"{i % 2},{'rare' if i % 50 < 2 else 'one' if i == 7 else 'usual'}\n" for i in range(500)
    )
    Path("t.csv").write_text("a,label\n" + "".join(rows))
    out, err = paropt("train t.csv")
    summary = read_summary(Path("runs/t"))
    assert summary["test_accuracy"] == summary["baseline_accuracy"] == 0.96
    assert "constant guess" in out
    assert "warning: the model is no better than a constant guess" in err
    assert "warning: the model never predicts the classes one, rare" in err


@pytest.mark.medium
def test_a_useless_regression_says_so(paropt):
    assert "warning" not in train_on(paropt, str, lambda v: v + 0.5).err
    assert "regression" in ask(paropt, "a\n5\n", "--probabilities", 2)[1]
    Path("test.csv").write_text("a,y\n20,80\n80,20\n")
    out, err = paropt("train t.csv --label y --set data.test=test.csv --set run.dir=other")
    assert read_summary(Path("other"))["baseline_rmse"] == pytest.approx(30)
    assert "constant guess" in out
    assert "no better than a constant guess" in err


def test_arrays_of_times_are_predicted_to_the_second(paropt):
    x = 1.7e9 + np.arange(300.0)[:, None]
    np.savez("t.npz", x=x, y=np.arange(300) + 0.5)
    paropt("train t.npz")
    found, _ = ask(paropt, "a\n1700000100\n1700000130\n")
    assert [*map(float, found)] == pytest.approx([100, 130], abs=8)


def test_the_flags_say_how_to_read_the_file(paropt):
    train_on(paropt, str, lambda v: ("low", "high")[v > 50])
    Path("new.csv").write_text("name;a\nЩи;12,000\n", "cp1251")
    out = paropt("predict runs/t new.csv --encoding cp1251 --decimal ,").out
    assert out.splitlines()[1] == "Щи;12,000;low"
    out = paropt("predict runs/t new.csv --encoding cp1251 --decimal .").out
    assert out.splitlines()[1].endswith(";high")
    book = openpyxl.Workbook()
    for name, value in (("first", 12), ("second", 88), ("third", 20)):
        sheet = book.create_sheet(name)
        sheet.append(["a"])
        sheet.append([value])
    book.save("new.xlsx")
    assert paropt("predict runs/t new.xlsx --sheet second").out == "a,predicted_y\n88,high\n"
    totals = "name,a\nx,30\ny,40\nTotal,70\n"
    assert ask(paropt, totals)[0] == ["low", "low", ""]
    assert ask(paropt, totals, "--all-rows")[0] == ["low", "low", "high"]


@pytest.fixture
def parts(monkeypatch):
    """Return the pieces of text that stand for the predictions."""
    texts = []
    monkeypatch.setattr("paropt_hpc.cli.predict.load_model", str)
    monkeypatch.setattr("paropt_hpc.cli.predict.predict_file", lambda *_, **__: texts)
    return texts


@pytest.mark.parametrize(("head", "mark"), [("size\n", ""), ("größe\n", "\ufeff")])
def test_a_new_file_has_a_byte_order_mark_only_at_its_start(paropt, parts, head, mark):
    parts += [head, "süß\n"]
    assert paropt("predict run new.csv -o out.CSV").out == "predictions in out.CSV\n"
    assert "out.CSV exists already" in paropt("predict run new.csv --output out.CSV", 2).err
    assert Path("out.CSV").read_bytes() == f"{mark}{head}süß\n".encode()
    assert "got out.xlsx; use out.csv" in paropt("predict run new.csv -o out.xlsx", 2).err


@pytest.mark.parametrize(("rank", "expected"), [("0", "a\nb\n"), ("1", "")])
def test_only_rank_0_predicts(paropt, parts, monkeypatch, rank, expected):
    parts += ["a\n", "b\n"]
    monkeypatch.setenv("PMI_RANK", rank)
    monkeypatch.setenv("PMI_SIZE", "2")
    assert paropt("predict run new.csv").out == expected
