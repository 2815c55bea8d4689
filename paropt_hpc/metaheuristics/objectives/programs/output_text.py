"""Reads the lines of a program's output in bounded memory, and finds the numbers in them.

A line is split into words. A word is a number, or text such as ``step2`` and ``s-1``, or *unclear*:
it stands where a number may be, but has no certain value, as ``0,125`` and ``********``. Unclear
words are returned too, so that nobody takes the number before them instead.
"""

import itertools
import math
import os
import re
from collections.abc import Iterator
from typing import BinaryIO, NamedTuple

from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.metaheuristics.number_format import Comma

_DIGITS = r"(?:[0-9]++(?>\.[0-9]*+)?+|\.[0-9]++)"
_EXPONENT = r"(?:[eEdDqQ][-+]?[0-9]++)"
# Fortran drops the letter from an exponent of three digits: 0.1234567-100.
_NUMBER = re.compile(
    r"(?P<mantissa>[-+]?[0-9]?\.[0-9]++)(?P<exponent>[-+][1-3][0-9]{2})(?![\w.])"
    rf"|[-+]?(?:{_DIGITS}{_EXPONENT}?|(?i:nan|infinity|inf)(?![^-+]))",
    re.ASCII,
)
_START = re.compile(r"[-+]*+\.?\d")
_UNIT = r"(?>[/*·.]?(?>[^\W\d_⁰¹²³⁴-⁹]|[%°])++(?:\^?-?[1-4]|⁻?[¹²³])?)*+"
# No units are: half an exponent, a prefix, an imaginary part, a product, the end of a file name.
_IS_UNIT = re.compile(
    rf"(?!(?:[eEDkMGuµnpij]|(?i:meg)|st|[nr]d|th)$|[xX].|.*(?:\.|(?<=\.))[a-z]{{3,}}$){_UNIT}"
)
_WORD = re.compile(
    r"\*{3,}|(?>[\w.,+\-/\\^%°·⁻\u00d7]|(?<=[\d.])[#:](?=[\dIQS])|(?<=\w)\*(?=\w)"
    r"|(?<![^\W\d])(?<!\ufffd)\ufffd ?(?=\.?\d))++"  # a minus or ± that is not UTF-8
)
_CLOCK = re.compile(r"[-+]?[\dT/-]++(?>:\d\d)++(?!\d).*")
_TOUCHES_LABEL = re.compile(rf"[^\W\d]\w*?(?<![_\d])([-+]?\d++\.(\d++{_EXPONENT}?))")
_GROUPED = r"[1-9]\d{0,2}(?>,\d\d(?=,))*+(?>,\d{3})++(?:\.\d*+)?"
_WITH_COMMA = rf"(?:[1-9]\d{{0,2}}(?>\.\d{{3}})++|\d++),\d++{_EXPONENT}?"
_THOUSANDS = re.compile(rf"[-+]?{_GROUPED}{_UNIT}")
_DECIMAL = re.compile(rf"[-+]?{_WITH_COMMA}(?>[-+]{_WITH_COMMA})*+(?:[-+]\d{{3}})?{_UNIT}")
_FRAME = re.compile(r"\s*+(\*++)([^*]++)(\**+)\s*")
_COUNTER = re.compile(r"[\s=]\d++\W*+$")
_MAX_FRAMED = 8  # lines
_MAX_FIELD = 25  # more stars than these are a rule, not a number that has overflowed

_SPELLINGS = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r"[\u2212\u2013]", "-"),
        (r"∞", "inf"),
        (r"\bNaN[QS]\b", "nan"),
        (r"(?<=[=:]) *+- ++(?=[\d.])", "-"),
        (r"[$€£¥]|\bcuda:\d+", ""),
        (r"(?<=\d)['_\u2019\u00a0\u2009\u202f](?=\d{3}(?!\d))", ""),  # groups of digits
        (r"(?<=[\w)])(?:\*\*|\*?\^)[({]?(?=[-+]?\d)", "^"),
        (r"(?<=\d) (?=[eE][-+]\d)|(?<=\d[ED]) (?=\d\d\b)", ""),  # 1.5 E-03, 0.15E 02
        (r"\.{2,}", " "),
    )
]
_UNCERTAINTY = re.compile(rf"(?:±|\+/?-)\s*+{_DIGITS}(?:,\d+)?{_EXPONENT}?|(?<=\d)\(\d\d?\)")

_BLOCK = 1 << 18  # bytes; a longer line may be returned in pieces
_SHOWN = 120  # characters of a line in a message
# Colours and movements of the cursor, titles, character sets, the byte order mark.
_INVISIBLE = re.compile(r"\x1b(?:\[[0-?]*+[ -/]*+[@-~]|\][^\a\x1b\n]*+\a?|[ -/]*+[0-~])|\ufeff")


class Number(NamedTuple):
    """A number, or a word in place of one."""

    word: str
    value: float = math.nan
    #: why the word is unclear, to follow it in a message; empty for a number
    fault: str = ""


def numbers_in(line: str, comma: Comma | None = None) -> list[Number]:
    """Return the numbers and the unclear words of a line.

    By default a comma between digits separates numbers, unless the word could also be a single
    number; then that is unclear.

    Examples
    --------
    >>> [number.value for number in numbers_in("step2: 1.5D-3 m s-1, 1.25-2.5")]
    [0.0015, 1.25, -2.5]
    """
    for pattern, replacement in _SPELLINGS:
        line = pattern.sub(replacement, line)
    framed = _FRAME.fullmatch(line)
    if framed and len(framed[3]) <= len(framed[1]) + 2 and re.search("[A-Za-z]{2}", framed[2]):
        line = framed[2]
    found: list[Number] = []
    for word in _WORD.findall(line):
        for part in [word] if _CLOCK.fullmatch(word) else word.split(":"):
            found += _split_at_commas(part.rstrip(".,"), comma)
    return found


def without_frames(lines: Iterator[str]) -> Iterator[str]:
    """Omit equal lines of stars around a few lines of text; a single one may be an overflow."""
    for line in lines:
        if line.strip(" *"):
            yield line
            continue
        ahead = list(itertools.islice(lines, _MAX_FRAMED + 1))
        inside = ahead[: ahead.index(line)] if line in ahead else []
        # A counter between them suggests a table of steps and overflows.
        if inside and all(
            re.search("[A-Za-z]", one) and not _COUNTER.search(one) for one in inside
        ):
            ahead.remove(line)
        else:
            yield line
        yield from ahead


def without_uncertainties(line: str) -> str:
    """Remove the 0.1 from ``1.2 +/- 0.1``, and the 5 from ``1.234(5)``."""
    return _UNCERTAINTY.sub(lambda found: "" if _follows_value(found) else found[0], line)


def _follows_value(found: re.Match[str]) -> bool:
    before = found.string[max(0, found.start() - 40) : found.start()]
    value = r"\.\d+$" if found[0].startswith("(") else r"\d ?[^\s=:]*\s*\(?$"
    return re.search(value, before) is not None


def _split_at_commas(word: str, comma: Comma | None) -> Iterator[Number]:
    decimal, grouped = _DECIMAL.fullmatch(word), _THOUSANDS.fullmatch(word)
    if comma == "decimal" and decimal:
        yield from _read(word.replace(".", "").replace(",", "."))
    elif comma == "thousands" and grouped:
        yield from _read(word.replace(",", ""))
    elif comma in ("decimal", "thousands") and (
        decimal or grouped or (comma == "decimal" and _THOUSANDS.fullmatch(word.replace(".", ",")))
    ):
        yield Number(word, fault=f"is ambiguous with objective.comma = {comma!r}")
    elif comma is None and (decimal or grouped):
        remedy = "set objective.comma to 'decimal', 'thousands' or 'separator'"
        yield Number(word, fault=f"is ambiguous; {remedy}")
    else:
        for field in word.split(","):
            yield from _read(field)


def _read(word: str) -> list[Number]:
    """Return the numbers of a word without commas: several, if columns of fixed width touch."""
    if word.startswith("***"):
        overflow = Number(word, fault="stands for a number that is too wide for its format")
        return [overflow] if len(word) <= _MAX_FIELD else []
    unclear = [Number(word, fault="is no plain number; select one by objective.label or pattern")]
    if "\ufffd" in word:
        return unclear
    if touching := _TOUCHES_LABEL.fullmatch(word):
        # Few digits suggest a version; without a sign, the first ones may belong to the label.
        signed, precise = touching[1][0] in "+-", len(touching[2]) >= 3
        return _read(touching[1]) if signed and precise else unclear * (signed or precise)
    if word.startswith("1/") and word[2:3].isalpha():  # a unit
        return []
    found, end = [], 0
    while (match := _NUMBER.match(word, end)) and (not end or word[end] in "+-"):
        found.append(Number(match[0], _value(match)))
        end = match.end()
    date_or_range = len(found) > 1 and "." not in word and "e" not in word.lower()
    if found and not date_or_range and _IS_UNIT.fullmatch(word, end):
        return found
    return unclear if _START.match(word) or re.match("[x\u00d7·]10[-^⁻]", word) else []


def _value(match: re.Match[str]) -> float:
    if match["exponent"]:
        return float(f"{match['mantissa']}e{match['exponent']}")
    return float(re.sub("[dDqQ]", "e", match[0]))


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
