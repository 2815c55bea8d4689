"""The lines of a program's output, last first, in memory that does not depend on its size."""

import codecs
import os
import re
from collections.abc import Iterator
from typing import BinaryIO

__all__ = ["excerpt", "lines_backwards"]

_BLOCK = 1 << 18  # bytes; a longer line may be returned in pieces
_SHOWN = 120  # characters of a line in a message
# Colours and movements of the cursor, titles, character sets, the byte order mark.
_INVISIBLE = re.compile(r"\x1b(?:\[[0-?]*+[ -/]*+[@-~]|\][^\a\x1b\n]*+\a?|[ -/]*+[0-~])|\ufeff")
_UTF_16 = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}


def lines_backwards(file: BinaryIO) -> Iterator[str]:
    """Yield the lines that are not blank, without the control sequences of terminals."""
    file.seek(0)
    encoding = _UTF_16.get(file.read(2), "utf-8")
    borders = [character.encode(encoding) for character in "\n\r ,"]
    end = file.seek(0, os.SEEK_END)
    while end:
        start = file.seek(max(0, end - _BLOCK))
        block = file.read(end - start)
        # What precedes the first border is read again, with the rest of its line.
        places = (block.find(border) for border in borders if start)
        cut = next((place for place in places if place >= 0), 0)
        end = start + cut
        text = _decoded(block[cut:], encoding)
        if "\x1b" in text or "\ufeff" in text:
            text = _INVISIBLE.sub("", text)
        yield from filter(str.strip, reversed(text.splitlines()))


def _decoded(block: bytes, encoding: str) -> str:
    try:
        return block.decode(encoding)
    except UnicodeDecodeError:
        if encoding != "utf-8":
            return block.decode(encoding, "replace")
        # Line by line, since a program and its libraries may differ in their encoding.
        lines = block.splitlines()
        if len(lines) == 1:
            return block.decode("cp1252", "replace")
        return "\n".join(_decoded(line, encoding) for line in lines)


def excerpt(line: str) -> str:
    """Shorten a line for a message."""
    line = line.strip()
    return line if len(line) <= _SHOWN else f"{line[: _SHOWN // 2]} ... {line[-_SHOWN // 2 :]}"
