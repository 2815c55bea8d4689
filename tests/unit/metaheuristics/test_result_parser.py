"""The result of a program is the number that was meant, or an error that shows its line."""

import io
import json
import math
import random
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.programs import output_text
from paropt_hpc.metaheuristics.objectives.programs.result_parser import ResultReader

FLOATS = st.floats(-1e308, 1e308)
SELECTORS = [{}, {"label": "f"}, {"pattern": r"f (\S*)"}, {"json_key": "f"}]
MEANT = {
    " misfit  0.1234567-100": 1.234567e-101,
    "-.5+120": -0.5e120,
    "0.15E 02": 15,
    "0.1E+01-0.2E+01": -2,
    "energy-123.456": -123.456,
    "\x1b[32mmisfit 0.5\x1b(B\x1b[0m": 0.5,
    "rmse 3.5 m s-1": 3.5,
    "3.5 m/s^2 kg**-1 K^{-1} 1/s W/(m2 K) s⁻¹": 3.5,
    "3.5m/s^2": 3.5,
    "95%": 95,
    "21.5°C": 21.5,
    "\u22120.5": -0.5,
    "-$12.50": -12.5,
    "1'234.5": 1234.5,
    "1\u202f234.5": 1234.5,
    "1.2 +/- 0.1": 1.2,
    "1.234(5)e-3": 1.234e-3,
    "The misfit is 0.5.": 0.5,
    "misfit......0.5": 0.5,
    "x1:0.5": 0.5,
    "3:0.5": 0.5,
    "3,0.125": 0.125,
    "2024-01-05,0.5": 0.5,
    "step,cost\n12,345.678": 345.678,
    "[12:30:45] 0.5": 0.5,
    "tensor(0.5, device='cuda:0')": 0.5,
    "0.5\nngspice-39 v1.2 wrote /tmp/12/out.3": 0.5,
    "0.5\n*** done ***\n" + "*" * 60: 0.5,
    "*** misfit 0.5 ***": 0.5,
    "**********\nf 0.5\n**********": 0.5,
    "f = - 0.5": -0.5,
    "10%\r50%\r0.5": 0.5,
    "step 12 misfit -Infinity": -math.inf,
}
UNCLEAR = [
    "misfit 0,125", "cost 1,234.56", "1.234,56", "1,234,567", "1,5e-3", "0,5kg", "0,5-1,25",
    "step 12 misfit ********", "misfit ********", "********", "12********", "*** f ********",
    "1.5E+", "1.5e", "4.7k", "0x1F", "3/4", "1.5x10^-3", "1.5 x 10^-3", "1.5*10**-3", "(1+2j)",
    "1.2345.678", "-1.#IND", "12:30:45", "2024-01-05", "step 12 misfit NA", "misfit =",
    "f=?", "wrote 3d.vtk", "wrote 0012.png",
]  # fmt: skip


def read(text, count=1, **options):
    data = text if isinstance(text, bytes) else text.encode()
    return ResultReader(count, **options).read(io.BytesIO(data), "the log").values


@pytest.mark.parametrize(("text", "value"), MEANT.items())
def test_the_last_number(text, value):
    assert read(text) == [value]


@pytest.mark.parametrize("line", UNCLEAR)
def test_an_unclear_result_is_not_replaced_by_an_earlier_number(line):
    with pytest.raises(RuntimeError) as error:
        read(f"{line}\nstep 11\n{line}\n")
    assert repr(line) in str(error.value)


@pytest.mark.parametrize(
    ("text", "options", "values"),
    [
        ("1.234,5", {"comma": "decimal"}, [1234.5]),
        ("1,234.5", {"comma": "thousands"}, [1234.5]),
        ("1,234.5", {"comma": "separator"}, [234.5]),
        ("3,7", {}, [3, 7]),
        ("1 2.5 3\ndone in 3 s", {}, [2.5, 3]),
        ("loss 9\nloss: -.5 val_loss 7 val/loss 8\nloss2 3", {"label": "loss"}, [-0.5]),
        ("total  energy (eV) ... = -3.5 at 7", {"label": "total energy"}, [-3.5]),
        ("{'f': np.float64(0.5), 'n': 2}", {"label": "f"}, [0.5]),
        ("f =\n\n   0.5\n7", {"label": "f"}, [0.5]),
        ("f;0,5;3", {"label": "f", "comma": "decimal"}, [0.5]),
        ("f = [1.5, 2] 3", {"label": "f"}, [1.5, 2]),
        ("b 2\na 1", {"label": ["a", "b"]}, [1, 2]),
        ("Cd 9 Cl 9\nCd 1D-2 Cl 2\n3", {"pattern": r"Cd (\S+) Cl (\S+)"}, [0.01, 2]),
        ("1,2,3", {"pattern": r"^1,(\d+),"}, [2]),
        ('{"f": 9}\nINFO {"f": 1, "s": "}"} ok\n{"n": 2}', {"json_key": "f"}, [1]),
        ('{\n "f": 1,\n "all": [\n  {"f": 9}\n ]\n}', {"json_key": "f"}, [1]),
        ('{"a": {"b": [1, 2]}, "c.d": "3"}', {"json_key": ["a.b[-1]", "c.d"]}, [2, 3]),
    ],
)
def test_settings_select_the_numbers(text, options, values):
    assert read(text, len(values), **options) == values


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("f failed after 12 steps", {"label": "f"}),
        ("f ******** step 12", {"label": "f"}),
        ("f 0,5", {"label": "f"}),
        ("train f 1 test f 2", {"label": "f"}),
        ("nothing", {"label": "g"}),
        ("f 1.5e-07", {"pattern": r"f ([\d.]+)"}),
        ("f 0,5", {"pattern": r"f ([\d.]+)"}),
        ("f -1.5", {"pattern": r"([\d.]+)$"}),
        ('{"f": null}', {"json_key": "f"}),
        ('{"f": true}', {"json_key": "f"}),
        ('{"f": [1, 2]}', {"json_key": "f"}),
        ('{"f": 0.', {"json_key": "f"}),
        ("1.234", {"comma": "decimal"}),
    ],
)
def test_a_selected_result_that_is_missing_shows_its_line(line, options):
    with pytest.raises(RuntimeError) as error:
        read(f'f 9\n{{"f": 9}}\n{line}', **options)
    assert repr(line) in str(error.value)


@pytest.mark.parametrize(
    "options",
    [{"label": "a", "pattern": "b"}, {"label": " "}, {"label": ["a", "b"]}, {"pattern": "("},
     {"pattern": "(a)(b)"}, {"pattern": r"a\n(b)"}, {"comma": ","}],
)  # fmt: skip
def test_bad_selectors_are_refused(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        ResultReader(**options)


@pytest.mark.medium
@given(
    FLOATS,
    st.sampled_from(["", "g", "+.3f", "25.16E"]),
    st.text(),
    st.sampled_from(["f {}", "f={} m s-1", "\x1b[1mf: {}\x1b[0m", "step 3, f = {}."]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"]),
)
def test_any_printed_number_is_read_back(value, spec, log, line, encoding):
    printed = format(value, spec)
    data = f"log {log}\r\n{line.format(printed)}\r\ndone\r\n".encode(encoding, "replace")
    assert read(data) == read(data, label="f") == [float(printed)]


@pytest.mark.parametrize("line", ["f = 1.5 ± 0.1", "f = \u20130.5", "f = 1\xa0234"])
def test_a_sign_in_a_code_page_is_not_skipped(line):
    with pytest.raises(RuntimeError, match="is no plain number"):
        read(line.encode("cp1252"))


def test_numbers_among_words_in_a_code_page():
    assert read("Maß 20.5°C".encode("cp1252")) == [20.5]
    assert read("f = 1.5 ± 0.1".encode("cp1252"), label="f") == [1.5]


@given(FLOATS)
def test_any_number_of_fortran_is_read_back(value):
    mantissa, exponent = f"{value:.16E}".split("E")
    assert read(mantissa + "D" * (len(exponent) < 4) + exponent) == [value]


@given(st.floats(1e3, 1e15))
def test_a_comma_is_never_guessed(value):
    english = f"{value:,.2f}"
    german = english.translate(str.maketrans(",.", ".,"))
    assert read(english, comma="thousands") == read(german, comma="decimal") == [round(value, 2)]
    for text in (english, german):
        with pytest.raises(RuntimeError, match=r"objective\.comma"):
            read(text)


@given(FLOATS, st.dictionaries(st.text(), st.text() | FLOATS), st.sampled_from([None, 0, 2]))
def test_a_json_key_is_found_among_any_others(value, others, indent):
    text = json.dumps({"a": others, "fit": others | {"f": value}, "z": others}, indent=indent)
    assert read(f"start 1\n{text}\nend 2", json_key="fit.f") == [value]


@given(st.lists(st.text("ab é1", max_size=6)), st.sampled_from(["\n", "\r\n", "\r"]))
def test_lines_do_not_depend_on_the_borders_of_blocks(lines, newline):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(output_text, "_BLOCK", 16)
        found = [*output_text.lines_backwards(io.BytesIO(newline.join(lines).encode()))]
    assert found[::-1] == [line for line in lines if line.strip()]


@pytest.mark.medium
@pytest.mark.parametrize("options", SELECTORS)
def test_fuzzed_output_gives_numbers_or_a_short_message(options):
    rng = random.Random(0)
    corpus = [f"f {text}".encode() for text in [*MEANT, *UNCLEAR, *['{"f": [1, "2"]}'] * 9]]
    faults = []
    for _ in range(1500):
        data, count = bytearray(rng.choice(corpus)), rng.choice([1, 2])
        for _ in range(rng.randrange(4)):
            at, other = rng.randrange(len(data) + 1), rng.choice([*corpus, rng.randbytes(9)])
            data[at : at + rng.randrange(3)] = other[rng.randrange(9) :][: rng.randrange(9)]
        try:
            assert [*map(type, read(bytes(data), count, **options))] == [float] * count
        except RuntimeError as error:
            faults.append(str(error))
    assert 0 < len(faults) < 1500
    assert all("the log" in fault and len(fault) < 500 for fault in faults)


@pytest.mark.parametrize("options", SELECTORS)
def test_memory_does_not_grow_with_the_log(tmp_path, options):
    with (tmp_path / "log").open("w+b") as file:
        file.seek(10**9)
        file.write(b'\n{"f": 0.5}\nf 0.5\n')
        tracemalloc.start()
        values = ResultReader(**options).read(file, "the log").values
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert values == [0.5]
    assert peak < 5e6
