"""The names that docs/reference/public-names.md lists."""

import re


def listed(page):
    """Return the names that the reference lists, as ``module:name``.

    They stand below the heading of their module: first in a row of its table, or among its
    constants.
    """
    found = []
    for module, text in re.findall(r"^### `([\w.]+)`\n((?:(?!#).*\n)*)", page, re.MULTILINE):
        names = re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE)
        for others in re.findall(r"^Constants, tables and types:([^.]*)", text, re.MULTILINE):
            names += re.findall(r"`(\w+)`", others)
        found += [f"{module}:{name}" for name in names]
    return found
