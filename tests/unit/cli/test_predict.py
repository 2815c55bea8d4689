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


def test_prices_in_the_users_units_and_dialect(paropt):
    said = paropt("train houses.csv --label price --ignore kind").err
    assert "regression; left out: kind (ignored), id (identifier" in said
    Path("new.csv").write_text("TOWN;note;Area\nköln;@x;20,50\nUlm;-1;70,5\nRom;;\n", "cp1252")
    out, err = paropt("predict runs/houses new.csv")
    cells, prices = zip(*(line.rsplit(";", 1) for line in out.splitlines()), strict=True)
    assert cells == ("TOWN;note;Area", "köln;'@x;20,50", "Ulm;-1;70,5", "Rom;;")
    assert prices[0] == "predicted_price"
    found = [float(price.replace(",", ".")) for price in prices[1:3]]
    assert found == pytest.approx([70_000] * 2, rel=0.05)
    assert "'Rom'" in err
    assert "empty cells in area" in err
    columns = {"town": ["Köln", "Ulm"], "area": [20.5, 70.5]}
    assert load_model("runs/houses").predict(columns) == pytest.approx(found, rel=1e-5)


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


@pytest.mark.slow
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


def test_prices_of_many_towns_are_learnt_from_a_small_table(paropt):
    rows = "".join(f"t{i % 100},{i % 97},{i % 97 + i * 37 % 100}\n" for i in range(1500))
    Path("towns.csv").write_text("town,area,price\n" + rows)
    paropt("train towns.csv --label price")
    assert read_summary(Path("runs/towns"))["test_r2"] > 0.97
