"""docs/generate.py fills the pages, and its check fails for a page that is stale or faulty."""

import inspect
import json
import re
from typing import Annotated

import generate
import pytest
import typer
from code_blocks import blocks
from generators import arguments, commands, environment, listings, markdown, settings
from generators.docstrings import Entry

from paropt_hpc.settings import Section
from paropt_hpc.train import load_config
from paropt_hpc.train.data import load_dataset
from paropt_hpc.train.data.config import DataConfig
from paropt_hpc.train.defaults import Defaults

SOURCE = 'import os\n\n\ndef f():\n    a = "x"\n\n    b = 2\n    return "x"\n'


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setattr(generate, "ROOT", tmp_path)
    (tmp_path / "a.py").write_text(SOURCE)
    return tmp_path / "page.md"


@pytest.mark.parametrize(
    ("part", "shown"),
    [
        ("", SOURCE),
        (' to "import"', "import os\n"),
        (' from "b ="', 'b = 2\nreturn "x"\n'),
        (' from ""x"" to ""x""', 'a = "x"\n\nb = 2\nreturn "x"\n'),
    ],
)
@pytest.mark.parametrize("old", ["", "old\n\ntext\n"])
def test_a_listing_shows_its_part_of_the_file(page, part, shown, old):
    text = f"<!-- listing: a.py{part} -->\n```python\n{{}}```\n\n```\nanother block\n```\n"
    assert listings.fill(text.format(old), page.parent) == text.format(shown)


def test_a_listing_in_a_list_is_indented(page):
    text = '- Item\n  <!-- listing: a.py from "b =" -->\n  ```python\n{}  ```\n'
    assert listings.fill(text.format(""), page.parent) == text.format('  b = 2\n  return "x"\n')


def test_the_check_fails_until_the_page_is_written(page, capsys):
    stale = "<!-- listing: a.py -->\n```python\nold\n```\n"
    page.write_text(stale)
    assert generate.main(["--check", str(page)]) == 1
    assert "page.md is stale" in capsys.readouterr().err
    assert page.read_text() == stale
    assert generate.main([str(page)]) == 0
    assert generate.main(["--check", str(page)]) == 0
    assert blocks(page) == []  # a listing is not run


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("<!-- listing: b.py -->\n```\n```\n", "b.py is no file"),
        ('<!-- listing: a.py from "b =" to "def" -->\n```\n```\n', "contains 'def'"),
        ("<!-- listing: a.py from def -->\n```\n```\n", "expected <!-- listing"),
        ("<!-- generated: commands -->\nText of the page.\n", "lacks its line"),
        (f"<!-- generated: tea -->\n{generate.END}\n", "got 'tea'"),
        ("<!-- listing: a.py -->\nNo block.\n```\n```\n", "a fenced block"),
    ],
)
def test_a_faulty_marker_is_refused(page, capsys, text, message):
    page.write_text(text)
    assert generate.main([str(page)]) == 1
    assert message in capsys.readouterr().err
    assert page.read_text() == text


@pytest.mark.medium
@pytest.mark.parametrize(
    ("words", "row"),
    [
        ("settings paropt_hpc.train.Config", "| `lr` | number > 0 | `0.1` | learning rate"),
        ("commands", "| `--port` | integer | `8080` | Port to listen on. |"),
        ("names paropt_hpc.compress", "| `Quantize` | Send every entry in fewer bits. |"),
        ("arguments paropt_hpc.exchange FewBits", "2, 3, 4, 8}): Bits per entry"),
        ("arguments paropt_hpc.metaheuristics\nGenetic", "population=100"),
    ],
)
def test_a_table_that_was_edited_fails_the_check(page, words, row):
    page.write_text(f"Above.\n\n<!-- generated: {words} -->\n{generate.END}\n\nBelow.\n")
    assert generate.main([str(page)]) == generate.main(["--check", str(page)]) == 0
    text = page.read_text(encoding="utf-8")
    assert text.startswith("Above.")
    assert text.endswith("Below.\n")
    page.write_text(text.replace(row, "| old |"), encoding="utf-8")
    assert generate.main(["--check", str(page)]) == 1


def test_an_entry_has_signature_arguments_and_exceptions():
    def f(x: str, /, a=1, *, b=(2, 3), c="c", **more):
        """Do it.

        Parameters
        ----------
        x : {"a", "b"}
            Either ``a | b``,
            or 2**3.
        a, b, c : int, optional
            Weights.
            ``1``: one,
            or so.
            ``2``, ``3``: more.
        **more
            Others.

        Raises
        ------
        TypeError, ValueError
            If `x` is wrong.
        """

    assert [*filter(None, arguments.section("f", f).splitlines())][2:] == [
        'f(x, /, a=1, *, b=(2, 3), c="c", **more)',
        "```",
        "Do it.",
        r'- `x` ({"a", "b"}): Either `a | b`, or 2\*\*3.',
        "- `a`, `b`, `c` (int): Weights.",
        "  - `1`: one, or so.",
        "  - `2`, `3`: more.",
        "- `**more`: Others.",
        "**Raises** `TypeError`, `ValueError`: If `x` is wrong.",
    ]


def test_the_reference_points_to_no_private_module():
    api, public = (
        (generate.ROOT / "docs/reference" / name).read_text(encoding="utf-8")
        for name in ("api.md", "public-names.md")
    )
    modules = re.findall(r"`(paropt_hpc\.\w+\.[\w.]+)\.\w+`", api)
    assert [module for module in modules if f"`{module}`" not in public] == []


def test_an_argument_without_a_meaning_is_an_error():
    def f(known, bare, absent):
        """Do it.

        Parameters
        ----------
        bare : int
        known : int
            With a meaning.
        """

    with pytest.raises(ValueError, match="f does not describe bare, absent;"):
        arguments.section("f", f)


def test_a_setting_without_a_meaning_is_an_error():
    class Bad(Section):
        known: int = 1  # with a meaning
        unknown: int = 2

    with pytest.raises(ValueError, match=r"Bad\.unknown has no meaning"):
        settings.meanings(Bad)


@pytest.mark.parametrize(
    ("table", "given"),
    [
        ("data", "train = 'table.csv'"),
        ("strategy", "name = 'gossip'"),
        ("strategy", "name = 'parameter-server'"),
        ("compress", "method = 'scaled-topk'"),
    ],
)
def test_the_reference_has_the_defaults_that_a_new_run_gets(tmp_path, table, given):
    (path := tmp_path / "run.toml").write_text(f"[{table}]\n{given}\n")
    defaults = Defaults(load_config(path))
    defaults.fit_data(load_dataset(DataConfig(), 0, "float32"), ranks=4)
    section = getattr(defaults.fit_exchange(10**6, ranks=4, steps=1000), table)
    keys = [key for kind, key in settings.OF_NEW_RUNS if kind == type(section).__name__]
    assert keys
    for key in keys:
        row = settings.keys_of(type(section), [key]).splitlines()[-1].split(" | ")
        assert row[2] == f"`{json.dumps(getattr(section, key))}`"


def test_a_flag_without_help_is_an_error():
    def brew(cups: Annotated[int, typer.Option()] = 1):
        """Make tea."""

    app = typer.Typer()
    app.command()(brew)
    with pytest.raises(ValueError, match="--cups of brew has no help"):
        commands.section("brew", typer.main.get_command(app))


def test_a_list_in_the_description_of_an_argument_stays_a_list():
    entry = Entry(
        "rule", "", "One of:\n\n    - first\n      or second\n    - third\n\n    Or none."
    )
    text = arguments.item(entry, [inspect.Parameter("rule", inspect.Parameter.KEYWORD_ONLY)])
    assert text == "- `rule`: One of:\n  - first or second\n  - third\n\n  Or none.\n"


def test_a_formula_becomes_plain_text():
    assert markdown.inline(r":math:`\Delta \leftarrow \sqrt{\lambda}`") == "`Δ ← sqrt(λ)`"


@pytest.mark.parametrize(
    ("file", "code", "message"),
    [
        ("paropt_hpc/a.py", 'NAME = "PAROPT_NEW"', "uses PAROPT_NEW"),
        ("paropt_hpc/a.py", 'os.environ.get("OMP_NEW")', "uses OMP_NEW"),
        ("csrc/a.cpp", 'PAROPT_MACRO(std::getenv("PAROPT_NEW"))', "^the source uses PAROPT_NEW"),
        ("setup.py", 'os.environ["SLURM_JOB_ID"]', "^the source does not use PAROPT_OLD"),
    ],
)
def test_the_table_of_variables_must_match_the_source(tmp_path, file, code, message):
    table = "| `PAROPT_OLD`, `SLURM_*` | none | Not `PAROPT_NEW`. |\n"
    (tmp_path / "setup.py").write_text('os.environ["PAROPT_OLD"], os.environ["SLURM_JOB_ID"]')
    environment.check(table, tmp_path)
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text(code)
    with pytest.raises(ValueError, match=message):
        environment.check(table, tmp_path)


def test_the_check_fails_for_a_variable_too_many(page, capsys):
    page = page.with_name("environment.md")
    page.write_text("| `PAROPT_OLD` | none | Gone. |\n")
    assert generate.main(["--check", str(page)]) == 1
    assert "does not use PAROPT_OLD" in capsys.readouterr().err
