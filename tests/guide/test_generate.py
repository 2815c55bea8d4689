"""docs/generate.py fills the pages, and its check fails for a page that is stale or faulty."""

import generate
import pytest
from code_blocks import blocks
from generators import listings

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
        ("<!-- listing: a.py -->\nNo block.\n```\n```\n", "a fenced block"),
    ],
)
def test_a_faulty_marker_is_refused(page, capsys, text, message):
    page.write_text(text)
    assert generate.main([str(page)]) == 1
    assert message in capsys.readouterr().err
    assert page.read_text() == text
