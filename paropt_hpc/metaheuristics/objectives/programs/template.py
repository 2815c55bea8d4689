"""Texts with placeholders such as ``{rate:.3f}``. Only known names are replaced."""

import re
import string
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from paropt_hpc.metaheuristics.number_format import short_text
from paropt_hpc.metaheuristics.objectives.programs.shell_quoting import as_argument

# Not the ${name} of shells and OpenFOAM, nor the {name: 1} of YAML.
_FORMAT = r"(?! \w*\}| [\d.]*\})(?:[^{}]?[<>=^])?[-+ ]?z?#?\d*[,_]?(?:\.\d+)?[a-zA-Z%]?"
_BRACES = re.compile(r"(?<!\$)\{([^{}\n]++)\}")
_FORMATTED = re.compile(rf"\{{(.+):({_FORMAT})\}}")
_LIKE_PLACEHOLDER = re.compile(r"[^\W\d][\w.]*+(?:\[-?\d+\])?(?::\S+)?")
_AWK = ("print", "next", "exit", "getline")


class Template:
    """A text with placeholders for some names.

    With `doubled`, ``{{`` and ``}}`` stand for single braces, as in `str.format`, provided that all
    braces of the text are doubled or belong to placeholders.

    Attributes
    ----------
    formats : set of (str, str)
        Name and format of each placeholder.
    used : set of str
        The names that have a placeholder.
    unknown : list of str
        What looks like a placeholder, but stays as it is.

    Examples
    --------
    >>> Template('{"fit": {"rate": {x:.1f}}}', ["x"]).fill({"x": 0.25})
    '{"fit": {"rate": 0.2}}'
    """

    def __init__(self, text: str, names: Collection[str], *, doubled: bool = False) -> None:
        self.unknown: list[str] = []
        parts = _format_string(text, names) if doubled else None
        self._parts = parts or list(self._split(text, names))
        self.formats = {(name, spec) for _, name, spec in self._parts if name is not None}
        self.used = {name for name, _ in self.formats}
        self.used.update(name for *_, spec in self._parts for name in _BRACES.findall(spec))

    def _split(self, text: str, names: Collection[str]) -> Iterator[tuple[str, str | None, str]]:
        end = 0
        for braces in _BRACES.finditer(text):
            name, spec = braces[1], ""
            if name not in names and (formatted := _FORMATTED.fullmatch(braces[0])):
                name, spec = formatted.groups()
            if name in names:
                yield text[end : braces.start()], name, spec
                end = braces.end()
            elif _LIKE_PLACEHOLDER.fullmatch(braces[1]) and name not in _AWK:
                self.unknown.append(braces[0])
        yield text[end:], None, ""

    def fill(self, values: Mapping[str, Any], after: Sequence[str] = ()) -> str:
        """Return the text with these values; raise RuntimeError if a format does not fit.

        In a word of a command, which comes `after` others, no shell takes a value for code.
        """
        pieces: list[str] = []

        def quoted(text: str) -> str:
            return as_argument(text, after, "".join(pieces)) if after else text

        for literal, name, spec in self._parts:
            pieces.append(literal)
            if name is not None:
                try:
                    pieces.append(_written(values[name], spec.format_map(values), quoted))
                except (ValueError, TypeError, LookupError) as error:
                    raise RuntimeError(f"cannot fill '{{{name}:{spec}}}': {error}") from None
        return "".join(pieces)


def _format_string(text: str, names: Collection[str]) -> list[tuple[str, str | None, str]] | None:
    """Return literal text, name and format of each part; None if `str.format` would fail."""
    try:
        parts = [(part[0], part[1], part[2] or "") for part in string.Formatter().parse(text)]
    except ValueError:
        return None
    for _, name, spec in parts:
        nested = "{" in spec and (spec.startswith(" ") or f"{{{name}}}" in spec)  # {x: {x}} of YAML
        if name is not None and (name not in names or nested):
            return None
    return parts


def placeholder_values(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of variables, and those of the elements of vectors as ``v[0]``."""
    elements = {
        f"{name}[{i}]": element
        for name, value in variables.items()
        if isinstance(value, list | tuple | np.ndarray) and getattr(value, "ndim", 1) > 0
        for i, element in enumerate(value)
    }
    return elements | dict(variables)


def _written(value: Any, spec: str, quoted: Callable[[str], str]) -> str:
    """Write a value, by default a number in 20 characters; vectors are joined by spaces."""
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if isinstance(value, list | tuple):
        return " ".join(_written(element, spec, quoted) for element in value)
    if not isinstance(value, int | float):
        return quoted(format(value, spec))
    if spec:
        return format(value, spec)
    return short_text(value) if isinstance(value, float) else str(value)
