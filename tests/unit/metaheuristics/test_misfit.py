"""Measured values are paired with the right numbers of an output, or the evaluation fails."""

import io
from contextlib import suppress
from datetime import date
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.metaheuristics.objectives.errors import Fatal
from paropt_hpc.metaheuristics.objectives.measured_config import MeasuredConfig
from paropt_hpc.metaheuristics.objectives.programs.misfit import Measurements
from paropt_hpc.metaheuristics.objectives.programs.program import Program
from paropt_hpc.metaheuristics.objectives.programs.result_parser import ResultReader
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.settings import validate

CURVE = {"value": [0, 0], "at": [0.5, 2], "output_x": "t", "output_y": "T"}
LAMMPS = """thermo_style custom step temp press
Step Temp Press
       0    3    -3.7
      50    1.6   5.6
Loop time of 0.1 on 1 procs for 50 steps with 4000 atoms
Step Temp Press
      50    1.6   5.6
WARNING: Too warm
     100    1.7   5.8
Loop time of 0.1 on 1 procs for 50 steps with 4000 atoms
Pair    | 0.09   | 0.09   | 0.09
Histogram: 1 0
"""
CALCULIX = """
 displacements (vx,vy,vz) for set TIP and time  0.5000000E+00

         9  0.000000E+00 -5.231741E-17  5.000000E+00

 forces (fx,fy,fz) for set TIP and time  0.5000000E+00

         9  0.000000E+00  0.000000E+00  1.000000E+02

 displacements (vx,vy,vz) for set TIP and time  0.2000000E+01

         9  0.000000E+00 -5.231741E-17  2.000000E+01

     E I G E N V A L U E   O U T P U T

 MODE NO    EIGENVALUE                       FREQUENCY
                           (RAD/TIME)      (CYCLES/TIME     (RAD/TIME)

      1   0.4171266E+06   0.6458534E+03   0.1027908E+03   0.0000000E+00
      2   0.2437265E+07   0.1561174E+04   0.2484686E+03   0.0000000E+00

     P A R T I C I P A T I O N   F A C T O R S

      3   0.8375532E-07   0.1858756E-05   0.4462110E-02  -0.6048860E-05
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def quantity(name="T", comma=None, **keys):
    return Measurements({name: MeasuredConfig(**keys)}, comma=comma).quantities[0]


def read(output, **keys):
    return quantity(**keys).counterpart.read(io.BytesIO(output.encode()), "out").values.tolist()


@pytest.mark.parametrize(
    "output",
    [
        "t T\n0 0\n1 10\n3 30\n",
        "# t T\n3 30\n1 10\n0 0\n",
        "start\r\nt,p,T\r\n0,1,0\r\n1,,10\r\n3,1,30\r\ndone in 3 s\r\n",
        '"t","state","T",\n0,"a, b",0,\n3,ok,30,\n',
        "t;T\ns;K\n0;0\n3;3.0D+01\n",
        "+---+---+\n| t | T |\n+---+---+\n| 0 | 0 |\n| 3 | 30 |\n+---+---+\n",
        "t [s] T [K]\n0 0\n3 30\n",
        "t (s)  wall time  T (K)\n0 7 0\n3 7 30\n",
        "Index t T\n-----\n0\t0\t0\t\n1\t1\t10\t\n\f\nIndex t T\n-----\n2\t3\t30\t\n",
        "t T\n0 0\nwriting restart file 1\n3 30\nt p\n4 99\n",
        "t T\n0 7\n9 7\nsecond run\nt T\n0 0\n3 30\n",
        "t T\n0 0\nt T\n1 10\nt T\n3 30\n",
        "t T\n-1 nan\n0 0\n3 30\n4 ********\n",
        "t x T\n0.0-1.0 0.0\n3.0-1.0 30.0\n",
        "t T\n0.5 5\n1.9999999 20\n",
        "t = 0\nT = 1\nT = 0\nt = 3 s\nresidual 1e-3\nT = 30\n",
        "step 1 t=0 T=0\nstep 2 t=3 T=30\n",
    ],
)
def test_a_curve_is_read_at_the_measured_abscissae(output):
    assert read(output, **CURVE) == pytest.approx([5, 20])


@pytest.mark.parametrize(
    ("output", "message"),
    [
        ("t T\n0 0\n1.99 19.9\n", "ends too early: at 1.99, but there is a measurement at 2"),
        ("t T\n0 0\n1 10\n3", "ends too early"),
        ("t T\n0 0\n3 30\nagain\nt T\n0 0\n1 10\n", "ends too early"),
        ("t T\n0 0\n3 30\nagain\nt T\nERROR\n", "no table|ends too early"),
        ("t T\n1 10\n3 30\n", "begins too late"),
        ("t T\n0 0\n1 nan\n3 30\n", "no finite number in '1 nan'"),
        ("t;T\n0;0,5\n3;30,5\n", "objective.comma"),
        ("t T\n0 0\n3 30\n1 5\n", "turns back at 3"),
        ("t U\n0 0\n3 30\n", "no table with the column 'T' against 't'"),
        ("T = 0\nt = 0\nT = 30\nt = 3\n", "must come before"),
        ("", "it is empty"),
    ],
)
def test_unusable_output_is_a_failure(output, message):
    with pytest.raises(RuntimeError, match=message):
        read(output, **CURVE)


def test_decimal_commas_scales_numbers_json_and_loops():
    assert read("t;T\n0;0,0\n2,5;25,0\n", comma="decimal", **CURVE) == [5, 20]
    assert read("t T\n0 0\n3000 -3\n", scale=-10, x_scale=1e-3, **CURVE) == pytest.approx([5, 20])
    assert read("v2\n0 9 0\n3 9 30\n0.1\n", **CURVE | {"output_x": 1, "output_y": 3}) == [5, 20]
    keys = CURVE | {"output_y": None, "json_key": "out.T"}
    assert read('{"t": [0, 3], "out": {"T": [0, 30]}}', **keys) == [5, 20]
    loop = CURVE | {"value": [0, 0, 0], "at": [0, 1, 0]}
    assert read("t T\n0 1\n1 2\n0 3\n", **loop) == [1, 2, 3]


def test_the_log_of_lammps():
    assert read(LAMMPS, name="Press", value=1) == [5.8]
    assert ResultReader(label="Temp").read(io.BytesIO(LAMMPS.encode()), "out").values == [1.7]
    keys = {"value": [0, 0], "at": [25, 100], "output_x": "Step"}
    assert read(LAMMPS, name="Temp", **keys) == pytest.approx([2.3, 1.7])


def test_the_results_of_calculix():
    tip = {"below": "displacements (vx,vy,vz) for set TIP", "output_y": 4}
    assert read(CALCULIX, value=[0, 0], at=[1, 2], output_x="time", **tip) == [10, 20]
    assert read(CALCULIX, value=1, **tip) == [20]
    modes = {"below": "E I G E N V A L U E   O U T P U T", "output_y": 4}
    assert read(CALCULIX, value=[1, 1], **modes) == [102.7908, 248.4686]
    assert read(CALCULIX, value=1, at=1, output_x=1, **modes) == [102.7908]
    with pytest.raises(RuntimeError, match="ends too early: it has 2 rows for 3"):
        read(CALCULIX, value=[1, 1, 1], **modes)


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("t,T\n0.5,4.5\n2,21\n", {}),
        ("Lab 3\n\nt;T;note\ns;K;\n0,5;4,5;\n1;;gap\n2;21;ok\n", {}),
        ("# t T\n0.5 4.5\n1 NaN\n2 21\nend of data\n", {}),
        ("t [s]\ttemperature\n0.5\t4.5\n2\t21\n", {"output_y": "T"}),
        ("T,run,time\n4.5,1,0.5\n21,1,2\n", {"x": "time", "output_x": "t"}),
        ("0.5 4.5\n2 21\n", {}),
    ],
)
def test_tables_as_people_save_them(text, keys):
    Path("lab.txt").write_text(text, "utf-16")
    measured = quantity(file="lab.txt", **keys).measured
    assert (measured.x.tolist(), measured.y.tolist()) == ([0.5, 2], [4.5, 21])
    assert read("t T\n0 0\n3 30\n", file="lab.txt", **keys) == [5, 20]


def test_a_table_of_named_values():
    Path("lab.csv").write_text("quantity,value,error\nmass,2,0.1\npeak load,30,1\n")
    assert read("peak load: 31 N\nmass = 2.5\n", file="lab.csv", uncertainty="error") == [2.5, 31]


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        ("t,T\n1,2\n2,<0.1\n", {}, "line 3: T must be a number"),
        ("t,T\n1,2\n3,4\n2,5,5\n5,6\n", {}, "line 4: it has 3 cells"),
        ("t,U,V\n1,2,3\n", {}, "must have one column 'T', but has t, U, V"),
        ("t,T,T\n1,2,3\n", {}, "must have one column 'T'"),
        ("t,T,s\n1,2,0\n", {"uncertainty": "s"}, "must be above 0"),
        ("t,T\n1,0\n", {"uncertainty": "2%"}, "must be above 0"),
        ("t,T\n1,\n", {}, "no number in its column 'T'"),
    ],
)
def test_a_bad_table_is_refused(text, keys, message):
    Path("lab.csv").write_text(text)
    with pytest.raises((DataError, ConfigError), match=message):
        quantity(file="lab.csv", **keys)


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"objective": {"target": 5}}, r"measured\.NAME = 1\.5"),
        ({"measured": {"file": "a.csv"}}, r"\[measured\.NAME\]"),
        ({"measured": {"f": {"label": "f"}}}, "either value or file"),
        ({"measured": {"f": {"value": 1, "at": 2}}}, "at, which needs output_x"),
        ({"measured": {"f": {"value": 1, "labels": "f"}}}, "did you mean measured.f.label"),
        ({"measured": {"f": 1}, "objective": {"function": "a:b"}}, "needs objective.command"),
        ({"algorithm": {"name": "least-squares"}}, "needs measurements"),
    ],
)
def test_settings_are_refused(tables, message):
    with pytest.raises(ConfigError, match=message):
        validate(SearchConfig, {"objective": {"command": "true"}} | tables, "test")


def test_quantities_add_up_whatever_their_units():
    def misfit(factor, zero):
        curve = CURVE | {"value": [zero + 10 * factor, zero + 30 * factor]}
        tables = {"T": MeasuredConfig(**curve), "f": MeasuredConfig(value=2e-9 / factor)}
        simulated = np.array([zero + 11 * factor, zero + 30 * factor, 2.1e-9 / factor])
        return Measurements(tables).misfit(simulated)

    assert misfit(1, 0) == pytest.approx(misfit(1.8, 32)) == pytest.approx(10**2 + 5**2)


WORDS = ["t", "T", "0", "1", "3", "-2.5", "1e999", "nan", "***", "#", '"', ",", ";", "|", "="]


@pytest.mark.medium
@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.lists(st.sampled_from([*WORDS, *" \n" * 6]), max_size=30), st.sampled_from(["T", 2]))
def test_any_output_gives_finite_values_or_a_message(words, column):
    for keys in (CURVE, {"value": 1}):
        for head in ("", "t T\n0 0\n"):
            with suppress(RuntimeError):
                assert np.isfinite(read(head + "".join(words), **keys | {"output_y": column})).all()


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        (",t,y\n0,1.5,2\n1,2.5,4\n", {}),
        ('"","t","u"\n"1",1.5,2\n"2",2.5,4\n', {"output_y": "y"}),
        (",y\n1.5,2\n2.5,4\n", {}),
        ("sample,t,y\n1,1.5,2\n2,2.5,4\n", {"output_x": "t"}),
    ],
)
def test_row_numbers_are_no_abscissae(text, keys, tmp_path):
    (tmp_path / "lab.csv").write_text(text)
    about = MeasuredConfig(file=str(tmp_path / "lab.csv"), **keys)
    (quantity,) = Measurements({"y": about}).quantities
    simulated = quantity.counterpart.read(io.BytesIO(b"t y\n0 0\n4 8\n"), "output")
    assert (quantity.measured.y.tolist(), simulated.values.tolist()) == ([2, 4], [3, 5])


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("1 2 3\n", {"y": 3, "output_x": 1}),
        ("t,T,p\n1,2,3\n", {}),
        ("time,T,day\n1,2,2024-01-01\n", {"output_x": "t"}),
        ("time,T,note\n1,2,2nd batch\n", {"output_x": 1, "output_y": 3}),
    ],
)
def test_the_first_of_several_columns_is_taken(text, keys):
    Path("lab.csv").write_text(text)
    assert read("t p T\n0 0 0\n3 1 30\n", file="lab.csv", **keys) == [10]


def abscissae(header, first, second, **keys):
    rows = "".join(f"{a},{b},5\n" for a, b in zip(first, second, strict=True))
    Path("lab.csv").write_text(f"{header},T\n{rows}")
    return quantity(file="lab.csv", **keys).measured.x.tolist()


COUNT, TIMES = [1, 2, 3, 4], [0, 0.5, 2, 8]


@pytest.mark.parametrize("name", ["sample", "No.", "Test no", "#", "ID"])
def test_a_row_counter_is_no_abscissa(name):
    assert abscissae(f"{name},time", COUNT, TIMES) == TIMES
    assert abscissae(f"{name},time", COUNT, TIMES, x=1) == COUNT


@pytest.mark.parametrize("name", ["t", "n", "day", "load [kN]"])
def test_a_quantity_may_count_up(name):
    assert abscissae(f"{name},pressure", COUNT, TIMES) == COUNT


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        ("shot", COUNT, TIMES),
        ("i", COUNT, TIMES),
        ("step", COUNT, TIMES),
        ("sample", COUNT, [3, 1, 4, 1]),
        ("run", [1, 1, 2, 2], [0, 1, 0, 1]),
        ("pressure", [1.5] * 4, TIMES),
    ],
)
def test_abscissae_in_doubt_must_be_named(name, first, second):
    with pytest.raises(DataError, match=rf"set measured\.T\.x to .* 'time' or '{name}'"):
        abscissae(f"{name},time", first, second)


def test_measurements_in_a_code_page():
    Path("lab.csv").write_text("время;T\n1;2\n", "cp1251")
    assert quantity(file="lab.csv", encoding="cp1251").measured.columns == ("время", "T")
    with pytest.raises(DataError, match=r"lab\.csv, line 1: .* measured\.T\.encoding"):
        quantity(file="lab.csv")


DATES = "t,T\n2024-01-30,\n2024-01-31,3\n2024-02-01,nan\n2024-02-02,4\n"


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        (DATES, {}),
        ("t;rain;T\n30.01.2024;0;nan\n31.01.2024;2;3\n1.2.2024;0;\n02.02.2024;1;4\n", {}),
        ("t,T\n1/30/24,\n1/31/24,3\n2/2/24 12:00 AM,4\n", {}),
        ('t,T\n"Jan 30, 2024",\n"Jan 31, 2024",3\n"Feb 2, 2024",4\n', {}),
        ("t,T\n2024-01-30T01:00+01:00,\n2024-01-31T00:00:00Z,3\n2024-02-01 22:00-02:00,4\n", {}),
        ("t,T\n20240130,\n20240131,3\n20240202,4\n", {"date_format": "%Y%m%d"}),
    ],
)
def test_dates_are_abscissae_that_count_days(text, keys):
    Path("lab.csv").write_text(text)
    measured = quantity(file="lab.csv", **keys).measured
    assert (measured.x.tolist(), measured.y.tolist()) == ([1, 3], [3, 4])
    assert read("t T\n2024-01-29 0\n2024-02-03 50\n", file="lab.csv", **keys) == [20, 40]


@pytest.mark.parametrize(
    ("output", "keys"),
    [
        ("T\n6\n7\n8\n9\n", {}),
        ("T\n7\n9\n", {}),
        ("t T\n1 6\n2 7\n3 8\n4 9\n", {}),
        ("t T\n2024-01-30 12:00 6.5\n2024-02-02 12:00 9.5\n", {}),
        ("t = 2024-01-31\nT = 7\nt = 2024-02-02\nT = 9\n", {}),
        ('{"t": ["2024-01-31", "2024-02-02"], "u": [7, 9]}', {"json_key": "u"}),
        ("day T\n30 6\n40 16\n", {"output_x": "day", "origin": date(2023, 12, 31)}),
        ("h T\n0 6\n96 10\n", {"output_x": "h", "origin": "2024-01-30", "x_scale": 1 / 24}),
    ],
)
def test_an_output_has_dates_days_or_a_row_for_each_date(output, keys):
    Path("lab.csv").write_text(DATES)
    assert read(output, file="lab.csv", **keys) == pytest.approx([7, 9])


@pytest.mark.parametrize(
    ("text", "output", "keys", "message"),
    [
        ("t,T\n01/02/2024,3\n01/03/2024,4\n", "", {}, "line 2.*set measured.T.date_format"),
        (DATES + "2024-02-30,5\n", "", {}, "line 6: t must be a date"),
        ("t,s,T\n2024-01-30,1,3\n2024-01-30,2,4\n", "", {}, "repeat.*set measured.T.x"),
        ("t,T\n12:30,3\n12:40,4\n", "", {}, "most lines are like this"),
        (DATES, "T\n1\n2\n3\n", {}, "3 rows without a date for 4 dates"),
        (DATES, "day T\n0 1\n9 2\n", {"output_x": "day"}, "set measured.T.origin"),
        (DATES, "t T\n2024-01-01 0\n2024-02-01 1\n", {}, "early: at 2024-02-01, .* at 2024-02-02"),
        ("t,T\n2024-02-02,4\n2024-01-31,3\n", "T\n3\n4\n", {}, "sort the measurements by date"),
    ],
)
def test_dates_in_doubt_are_refused(text, output, keys, message):
    Path("lab.csv").write_text(text)
    with pytest.raises((DataError, RuntimeError), match=message):
        read(output, file="lab.csv", **keys)


@pytest.mark.parametrize("header", ["t;T\n", ""])
@pytest.mark.parametrize(
    ("rows", "values"),
    [
        ("\u22122;\u22122,5\n\u20131;\u20131,5\n1;1,5\n", [-2.5, -1.5, 1.5]),
        (",2;,25\n1;1,5\n", [0.25, 1.5]),
        ("30.01.2024;2\n31.01.2024;3\n", [2, 3]),
    ],
)
def test_no_row_of_numbers_is_dropped(header, rows, values):
    Path("lab.csv").write_text(header + rows, "utf-8")
    assert quantity(file="lab.csv").measured.y.tolist() == values


@pytest.mark.parametrize("row", ["3;4.5", "3 4.5", "~3,(4.5)"])
def test_an_unclear_row_of_numbers_is_refused(row):
    Path("lab.csv").write_text(f"t,T\n1,2\n2,3\n{row}\n4,5\n")
    with pytest.raises(DataError, match="line 4"):
        quantity(file="lab.csv")


def test_a_remark_with_digits_is_named():
    Path("lab.csv").write_text("t,T\n1,2\nlate,ca. 3\n3\n4,5\n2 runs failed\n")
    (warning,) = Measurements({"T": MeasuredConfig(file="lab.csv")}).warnings
    assert "ignores line 3, 6 of lab.csv" in warning


@pytest.mark.parametrize("separator", ";\t")
def test_thousands_among_whole_numbers_need_the_decimal_mark(separator):
    Path("lab.csv").write_text(text := "t;T\n1;410\n2;1.250\n".replace(";", separator))
    with pytest.raises(DataError, match=r"line 3.*decimals or thousands; set measured\.T\.decimal"):
        quantity(file="lab.csv")
    for mark, value in (",", 1250), (".", 1.25):
        assert quantity(file="lab.csv", decimal=mark).measured.y.tolist() == [410, value]
    for clear in text.replace("410", "4.5"), text.replace(separator, ","):
        Path("lab.csv").write_text(clear)
        assert quantity(file="lab.csv").measured.y[1] == 1.25


def test_measurements_beyond_the_memory_are_refused(monkeypatch):
    Path("lab.csv").write_text("t,T\n" + "0.5,4.5\n" * 10_000)
    monkeypatch.setattr("paropt_hpc.runs.memory_check._cgroup_limit", lambda: 10**6)
    with pytest.raises(ConfigError, match=r"lab\.csv needs about .* the limit here"):
        quantity(file="lab.csv")
    monkeypatch.setattr("paropt_hpc.runs.memory_check._cgroup_limit", lambda: 10**9)
    monkeypatch.setattr("paropt_hpc.runs.table_reader.decode", lambda *_, **__: bytes(1 << 60))
    with pytest.raises(DataError, match=r"lab\.csv needs more .* the limit here, 1\.0 GB"):
        quantity(file="lab.csv")


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("t,T,sigma\n0.5,1,1\n2,1,1\n", {}),
        ("note,time,T\nok,0.5,1\n,2,1\n", {"output_x": "t"}),
        ("time,T,note\n0.5,1,ok\n2,1,warm\n", {"output_x": "t"}),
        ("note,time,T\nok,0.5,1\nwarm,2,1\n", {"output_x": "t"}),
        ("temperature,t\n1,0.5\n1,2\n", {"output_x": "t", "output_y": "T"}),
    ],
)
def test_abscissae_that_follow_from_names(text, keys):
    Path("lab.csv").write_text(text)
    assert read("t T\n0 0\n3 30\n", file="lab.csv", **keys) == [5, 20]


def test_columns_that_no_quantity_uses_are_named():
    Path("lab.csv").write_text("time,u,v,run,empty\n1,2,3,1,\n2,3,4,2,\n")
    about = MeasuredConfig(file="lab.csv", x="time")
    (warning,) = Measurements({"u": about, "v": about}).warnings
    assert warning.startswith("the fit ignores the column 'run' of lab.csv")
    Path("lab.csv").write_text("time,u,v\n1,2,3\n2,3,4\n")
    about = MeasuredConfig(file="lab.csv", output_x="t")
    both = Measurements({"u": about, "v": about})
    assert ([one.measured.x.tolist() for one in both.quantities], both.warnings) == (
        [[1, 2]] * 2,
        [],
    )


def test_simulated_columns_of_one_name_must_be_equal():
    assert read("t T t T\n0 1 0 2\nagain\nt p t T\n0 1 0 0\n3 1 3 30\n", **CURVE) == [5, 20]
    with pytest.raises(RuntimeError, match="columns 2 and 4 below 't T t T' have one name"):
        read("t T t T\n0 0 0 0\n3 30 3 60\n", **CURVE)


def test_experiments_must_not_all_get_the_last_curve():
    def misfit(output, *titles):
        tables = {f"q{i}": MeasuredConfig(**CURVE, below=one) for i, one in enumerate(titles)}
        tables = {key: one.model_copy(update={"uncertainty": 1.0}) for key, one in tables.items()}
        Path("log").write_text(output)
        return Program("cat log", measurements=Measurements(tables))(np.zeros(0))

    cold, warm = "cold\nt T\n0 1\n3 1\n", "warm\nt T\n0 2\n3 2\n"
    assert (misfit(cold + warm, "cold", "warm"), misfit(warm, None, None)) == (10, 16)
    with pytest.raises(Fatal, match=r"measured\.q0 and measured\.q1 .* set below"):
        misfit(cold + warm, None, None)


def test_digits_and_the_error_of_the_interpolation():
    output = b"t T\n0 0.000\n1 1.001\n2 4.004\n3 9.009\n"
    found = quantity(scale=10, **CURVE).counterpart.read(io.BytesIO(output), "out")
    assert found.resolution == pytest.approx([0.01, 0.01])
    assert found.values - found.bias == pytest.approx(10.01 * np.square(CURVE["at"]))


def test_several_values_may_follow_their_name():
    (quantity,) = Measurements({"modes": MeasuredConfig(value=[1, 2, 3])}).quantities
    found = quantity.counterpart.read(io.BytesIO(b"modes = 4 5 6\ntime 7\n"), "output")
    assert found.values.tolist() == [4, 5, 6]
    with pytest.raises(RuntimeError):
        quantity.counterpart.read(io.BytesIO(b"modes = 4 5\n"), "output")
