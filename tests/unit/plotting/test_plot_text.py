"""The user's text is drawn as it is, in a font that has its letters."""

from pathlib import Path

import pytest

from paropt_hpc.plotting.plots import add_fonts, literal

font_manager = pytest.importorskip("matplotlib.font_manager")
figures = pytest.importorskip("matplotlib.figure")


def test_a_text_is_no_formula_and_has_one_line():
    assert literal("a\n$b$") == r"a \$b\$"


def test_fonts_are_added_for_missing_letters_and_the_rest_is_named(monkeypatch, caplog):
    names = "STIXGeneralBol.ttf", "STIXGeneral.ttf", "DejaVuSerif.ttf", "DejaVuSans.ttf"
    folder = Path(pytest.importorskip("matplotlib").get_data_path(), "fonts", "ttf")
    fonts = [font_manager.ttfFontProperty(font_manager.get_font(folder / name)) for name in names]
    monkeypatch.setattr(font_manager.fontManager, "ttflist", fonts)
    monkeypatch.setattr(font_manager, "findfont", lambda properties: fonts[-1].fname)
    figure = figures.Figure()
    plain, mixed = figure.text(0, 0, "a"), figure.text(0, 0, "µ\n⌖温")
    before = plain.get_fontfamily()[:]
    add_fonts(figure)
    assert plain.get_fontfamily() == before
    assert mixed.get_fontfamily() == [*before, "DejaVu Sans", "STIXGeneral"]
    assert caplog.messages == ["the plot lacks 温: no installed font has it"]
