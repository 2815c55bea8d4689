"""The lines of a program's output, in memory that does not depend on its size."""

import os
import re
from collections.abc import Iterator
from typing import BinaryIO

from paropt_hpc._text import decode, encoding_of

_BLOCK = 1 << 18  # bytes; a longer line may be returned in pieces
_SHOWN = 120  # characters of a line in a message
# Colours and movements of the cursor, titles, character sets, the byte order mark.
_INVISIBLE = re.compile(r"\x1b(?:\[[0-?]*+[ -/]*+[@-~]|\][^\a\x1b\n]*+\a?|[ -/]*+[0-~])|\ufeff")


def lines_backwards(file: BinaryIO) -> Iterator[str]:
    """Yield the lines that are not blank, without the control sequences of terminals."""
    for text in blocks_backwards(file):
        yield from filter(str.strip, reversed(text.splitlines()))


def lines_forwards(file: BinaryIO) -> Iterator[str]:
    """Yield the lines of `lines_backwards` in the order of the file."""
    for start, end, encoding in reversed([block[:3] for block in _blocks(file)]):
        file.seek(start)
        yield from filter(str.strip, _visible(file.read(end - start), encoding).splitlines())


def blocks_backwards(file: BinaryIO) -> Iterator[str]:
    """Yield texts of many whole lines, the last one first."""
    return (_visible(content, encoding) for *_, encoding, content in _blocks(file))


def _blocks(file: BinaryIO) -> Iterator[tuple[int, int, str, bytes]]:
    """Yield start, end, encoding and content of each block, the last one first."""
    file.seek(0)
    encoding = encoding_of(file.read(3))  # zero bytes prove nothing here
    borders = [character.encode(encoding) for character in "\n\r ,"]
    end = file.seek(0, os.SEEK_END)
    while end:
        start = file.seek(max(0, end - _BLOCK))
        block = file.read(end - start)
        # What precedes the first border is read again, with the rest of its line.
        places = (block.find(border) for border in borders if start)
        cut = next((place for place in places if place >= 0), 0)
        yield start + cut, end, encoding, block[cut:]
        end = start + cut


def _visible(block: bytes, encoding: str) -> str:
    text = decode(block, "the output", encoding, errors="replace")
    return _INVISIBLE.sub("", text) if "\x1b" in text or "\ufeff" in text else text


def excerpt(line: str) -> str:
    """Shorten a line for a message."""
    line = line.strip()
    return line if len(line) <= _SHOWN else f"{line[: _SHOWN // 2]} ... {line[-_SHOWN // 2 :]}"
