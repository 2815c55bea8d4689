"""Markdown that Sphinx and a repository browser show alike."""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from textwrap import dedent, fill

_CODE = re.compile(r"``(.+?)``|(?::\w+:)?`[~.]?(.+?)`")


def inline(text: str) -> str:
    """Return a paragraph of a docstring as one line of Markdown."""
    text = re.sub(r"(\[\d+\])_", r"\1", " ".join(text.split()))
    text = re.sub(r":math:`(.+?)`", lambda found: f"`{_formula(found[1])}`", text)
    parts, done = [], 0
    for code in _CODE.finditer(text):
        parts += [_escaped(text[done : code.start()]), f"`{code[1] or code[2]}`"]
        done = code.end()
    return "".join([*parts, _escaped(text[done:])])


def prose(text: str) -> str:
    """Return the paragraphs of a docstring; an indented one is a formula, and stays as it is."""
    parts = []
    for paragraph in filter(str.strip, text.split("\n\n")):
        if paragraph.startswith(" "):
            parts.append(f"```text\n{dedent(paragraph).rstrip()}\n```\n")
        elif paragraph.strip() != "::":
            parts.append(wrapped(re.sub("::$", ":", inline(paragraph))))
    return "\n".join(parts)


def wrapped(line: str) -> str:
    """Return a line of Markdown as a paragraph."""
    text = fill(line, 120, break_long_words=False, break_on_hyphens=False)
    return re.sub(r"\n([-+>#]|\d+[.)]) ", r" \1 ", text) + "\n"  # which would start a list


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table; nothing if it has no rows."""
    lines = [f"| {' | '.join(map(_cell, row))} |\n" for row in rows]
    return f"| {' | '.join(head)} |\n{'|---' * len(head)}|\n{''.join(lines)}" if lines else ""


def _formula(latex: str) -> str:
    """Return a short formula as plain text, since Sphinx and browsers mark LaTeX differently."""

    def symbol(found: re.Match[str]) -> str:
        case = "CAPITAL" if found[1].istitle() else "SMALL"
        try:
            name = found[1].upper().replace("LAMBDA", "LAMDA")  # codespell:ignore (as in Unicode)
            return unicodedata.lookup(f"GREEK {case} LETTER {name}")
        except KeyError:
            return "←" if found[1] == "leftarrow" else found[1]

    text = re.sub(r"\\hat (\w)", "\\1\N{COMBINING CIRCUMFLEX ACCENT}", latex)
    return re.sub(r"\\([A-Za-z]+)", symbol, text).replace("{", "(").replace("}", ")")


def _cell(text: str) -> str:
    return text.replace("|", r"\|")


def _escaped(text: str) -> str:
    return re.sub(r"(\*|<(?=[\w/])|(?<!\w)_)", r"\\\1", text)
