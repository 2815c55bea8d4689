"""What the source says of a function or a class: its numpydoc sections, and its fields' comments.

numpydoc has a parser of its own, but it would bring Sphinx into every environment for tests.
"""

import ast
import inspect
import re
import textwrap
from typing import NamedTuple

from generators import markdown


class Entry(NamedTuple):
    """An item of a section such as Parameters."""

    names: str  # one, or several with commas between them
    kind: str
    meaning: str


def sections(docstring: str) -> dict[str, str]:
    """Return the text of each section by its title; that above the first has an empty title."""
    parts = ["", *re.split(r"^(\w[\w ]*)\n-{3,}\n", docstring, flags=re.MULTILINE)]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def entries(section: str) -> list[Entry]:
    """Return the items of a section: a line ``names : kind``, and the indented text below it."""
    items = re.findall(r"^(\S.*)((?:\n(?: +.*)?$)*)", section, flags=re.MULTILINE)
    return [Entry(*head.partition(" : ")[::2], text.strip()) for head, text in items]


def summary(thing: object) -> str:
    """Return the first paragraph of a docstring, as one line of Markdown without citations."""
    first = (inspect.getdoc(thing) or "").partition("\n\n")[0]
    return markdown.inline(re.sub(r"(,?\s*\[\d+\]_)+", "", first))


def comments(kind: type) -> dict[str, str]:
    """Return the comment of each field that is defined in the class itself, not inherited.

    It stands at the end of the field's line, or on the lines right above it.
    """
    lines = textwrap.dedent(inspect.getsource(kind)).splitlines()
    found = {}
    for node in ast.parse("\n".join(lines)).body[0].body:
        if isinstance(node, ast.AnnAssign):
            above = node.lineno - 1
            while lines[above - 1].lstrip().startswith("#"):
                above -= 1
            behind = lines[node.end_lineno - 1].encode()[node.end_col_offset :].decode()
            texts = [*lines[above : node.lineno - 1], behind]
            found[node.target.id] = " ".join(text.lstrip(" #:") for text in texts).strip()
    return {key: text for key, text in found.items() if text}
