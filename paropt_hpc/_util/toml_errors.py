"""TOML as people type it: common slips, limits, the line of a key."""

import re
import tomllib
from contextlib import suppress
from functools import reduce
from pathlib import Path
from typing import Any

from paropt_hpc._util.text_decoding import decode
from paropt_hpc.errors import ConfigError

MAX_DEPTH = 100  # of lists and tables
_MAX_DIGITS = 300  # of an integer, which a float must be able to hold
_TOO_DEEP = f"lists and tables may be nested {MAX_DEPTH} deep; check its brackets and dotted keys"
_TOO_LONG = f"an integer may have {_MAX_DIGITS} digits; shorten it, or put it in quotation marks"
_LONG_KEY = re.compile(
    rf"""(?m)^[ \t\[]*+(?>(?:[\w-]++|"[^"\n]*+"|'[^'\n]*+')[ \t]*+\.[ \t]*+){{{MAX_DEPTH}}}"""
)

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


def _plain(text: str) -> str:
    return re.sub("\r\n?", "\n", text.removeprefix("\ufeff"))


def loads(text: str) -> dict[str, Any]:
    """Return what `tomllib.loads` does; raise ConfigError for values that nothing could handle."""
    if _LONG_KEY.search(text):  # its memory would grow with the square of the dots
        raise ConfigError(_TOO_DEEP)
    try:
        values = tomllib.loads(text)
    except RecursionError:
        raise ConfigError(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError:
        raise
    except ValueError:  # Python's limit of digits
        raise ConfigError(_TOO_LONG) from None
    level: list[Any] = [values]
    for _ in range(MAX_DEPTH):
        inner = [v for one in level for v in (one.values() if isinstance(one, dict) else one)]
        if max((abs(v) for v in inner if isinstance(v, int)), default=0) >= 10**_MAX_DIGITS:
            raise ConfigError(_TOO_LONG)
        if not (level := [v for v in inner if isinstance(v, dict | list)]):
            return values
    raise ConfigError(_TOO_DEEP)


def parse_toml(content: bytes, source: Path) -> dict[str, Any]:
    """Return the values of a file; raise ConfigError with the line and the likely remedy.

    A file that is not Unicode raises DataError.
    """
    try:
        return loads(text := _plain(decode(content, source)))
    except ConfigError as error:
        raise ConfigError(f"{source}: {error}") from None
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
        is_small = path.is_file() and path.stat().st_size < 1 << 20
        text = _plain(decode(path.read_bytes(), path)) if is_small else ""
        section = ""
        own, used = (reduce(dict.__getitem__, key.split("."), v) for v in (loads(text), values))
        for number, line in enumerate(text.split("\n") if own == used else (), 1):
            name = section + line.partition("=")[0].strip()
            if header := re.match(r"\s*\[\s*([\w.-]+)\s*\]", line):
                name, section = header[1], f"{header[1]}."
            if name == key:
                return number
    return None
