"""The user's text in plots, which matplotlib would interpret, omit or fail to draw."""

import logging
import re
from typing import Any

#: matplotlib's warnings, one for each character
MISSING_GLYPH = "Glyph .* missing|Matplotlib currently does not support"


def literal(text: str) -> str:
    """Return a text that is drawn as it is, not as a formula."""
    return re.sub(r"[\x00-\x1f]", " ", text).replace("$", r"\$")


def legend(axes: Any, lines: dict[Any, str], **options: Any) -> None:
    """Draw a legend with the names of lines, also those that start with an underscore."""
    drawn = axes.legend(list(lines), ["name"] * len(lines), **options)
    for text, name in zip(drawn.get_texts(), lines.values(), strict=True):
        text.set_text(literal(name))


def add_fonts(figure: Any) -> None:
    """Give the texts of a figure installed fonts for the characters that the default lacks."""
    from matplotlib import font_manager
    from matplotlib.text import Text

    texts = [text for text in figure.findobj(Text) if not text.get_text().isascii()]
    missing = {ord(letter) for text in texts for letter in text.get_text() if letter.isprintable()}
    default = font_manager.findfont(font_manager.FontProperties())
    installed = sorted(font_manager.fontManager.ttflist, key=lambda font: font.fname != default)
    families = []
    for font in installed:
        if missing and (font.style, font.weight) == ("normal", 400) and "Resort" not in font.name:
            has = missing & font_manager.get_font(font.fname).get_charmap().keys()
            families += [font.name] * bool(has)
            missing -= has
    for text in texts:
        text.set_fontfamily([*text.get_fontfamily(), *families])
    if missing:
        letters = "".join(map(chr, sorted(missing)))
        logging.getLogger(__name__).warning("the plot lacks %s: no installed font has it", letters)
