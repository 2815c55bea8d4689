"""TOML as editors save it and people type it: encodings, common slips, the line of a key."""

import codecs
import re
import tomllib
from contextlib import suppress
from functools import reduce
from pathlib import Path
from typing import Any

from paropt_hpc.errors import ConfigError

__all__ = ["line_of", "parse_toml"]

_SLIPS = {
    r"[\u2018-\u201e]": "use straight quotation marks",
    r"[\xa0\u200b\u202f\ufeff]": "it has an invisible character; type it again",
    r"=\s*-?\d+,\d": "write numbers with a decimal point, and lists in [ ]",
    r'"[^"]*\\': "write paths with / or in single quotes",
    r"=\s*(True|False|TRUE|FALSE)\b": "write true and false in lower case",
    r"=\s*(?!true|false)[A-Za-z/~]": "put text in quotation marks",
    r"^\s*(;|//)": "comments begin with #",
    r"^[^=\[]+$": "expected key = value, [table] or a comment after #",
}


def _decoded(content: bytes) -> str:
    wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if wide else "utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("cp1252")
    return re.sub("\r\n?", "\n", text)


def parse_toml(content: bytes, source: Path) -> dict[str, Any]:
    """Return the values of a file; raise ConfigError with the line and the likely remedy."""
    try:
        return tomllib.loads(text := _decoded(content))
    except UnicodeDecodeError as error:
        number = content.count(b"\n", 0, error.start) + 1
        fault = f"line {number} has an unknown encoding; save it as UTF-8"
    except tomllib.TOMLDecodeError as error:
        fault, at = str(error), re.search(r"at line (\d+)", str(error))
        line = text.split("\n")[int(at[1]) - 1 if at else -1][:200]
        if "\0" in text:
            fault += "; save it as UTF-8"
        elif remedy := next((r for slip, r in _SLIPS.items() if re.search(slip, line)), None):
            fault += f" in {line[:60]!r}; {remedy}"
    raise ConfigError(f"{source} is not valid TOML: {fault}")


def line_of(path: Path, key: str, values: dict[str, Any]) -> int | None:
    """Return the line of ``section.key``, unless its value in `values` is not from this file."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        text, section = (
            _decoded(path.read_bytes()) if path.is_file() and path.stat().st_size < 1 << 20 else "",
            "",
        )
        own, used = (
            reduce(dict.__getitem__, key.split("."), v) for v in (tomllib.loads(text), values)
        )
        for number, line in enumerate(text.split("\n") if own == used else (), 1):
            name = section + line.partition("=")[0].strip()
            if header := re.match(r"\s*\[\s*([\w.-]+)\s*\]", line):
                name, section = header[1], f"{header[1]}."
            if name == key:
                return number
    return None
