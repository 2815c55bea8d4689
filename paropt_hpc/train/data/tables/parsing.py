"""What the text of a cell means: nothing, a number, a date or a category."""

import re
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from paropt_hpc._util.decimal_numbers import AMBIGUOUS, GROUPING, NUMBER, count_marks

Cells = Any  # a pyarrow.Array: some rows of one column

NO_TEXT = ("", "na", "n/a", "n.a.", "nan", "nat", "null", "<na>", "?", "\\n", "#n/a", "#nv")
_ERRORS = ("#div/0!", "#value!", "#wert!", "#ref!", "#num!", "#name?", "#null!")
#: Among words, "none" or "-" may be a category.
NO_NUMBER = (
    *NO_TEXT,
    *_ERRORS,
    "-nan",
    "none",
    "nil",
    "missing",
    "unknown",
    "n.d.",
    "k.a.",
    ".",
    "..",
    "-",
    "--",
    "\u2013",
    "\u2014",
)
#: In place of an order of day and month, for dates that need none.
ISO = "iso"
CENTURY = 36525  # days
#: A date whose year has two digits.
SHORT_YEAR = r"^(\d\d?[-./ ]+(\d\d?|\pL+)|\pL+[-./ ]+\d\d?,?)[-./ ]+\d\d(\D|$)"
_EMPTY = {*NO_TEXT, *map(str.upper, NO_TEXT), "NaN", "NaT", "n/A", "N/a"}

_CURRENCY = r"(?:US|R|A|C)?\p{Sc}|USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|SEK|NOK|DKK|PLN|kr\.?|zł"
_TRUTH = dict.fromkeys(("wahr", "vrai", "verdadero"), "true")
_TRUTH |= dict.fromkeys(("falsch", "faux", "falso"), "false")  # codespell:ignore
_DATE = r"^(\d{4}-\d\d$|\d{8}T\d|\d{1,4}[-./ ]+(\d\d?|\pL{3,9})[-./ ]+\d|\pL{3,9} \d\d?,? \d{4})"
_WITH_UNIT = r"^[-+]?\d[\d.,\pZ]*([\pL°][\pL°²³/. ]*[23]?)?$"
_WHOLE = re.compile(r"-?\d+[.,]0")
_ZONE = r"(?P<zone>Z|UTC|(?P<hours>[-+]\d\d):?(?P<minutes>\d\d)?)"
_ZONED = rf":\d\d(?:[.,]\d+)? ?{_ZONE}$"
_YEARS = ("%y", "%Y")  # %Y would take 24 for the year 24
_TIMES = ("", "-%H:%M:%S", "-%H:%M", "-%I:%M:%S-%p", "-%I:%M-%p")


def is_text(cells: Cells) -> bool:
    """Return whether cells hold anything but binary numbers."""
    return not (pa.types.is_floating(cells.type) or pa.types.is_integer(cells.type))


def as_text(cells: Cells) -> Cells:
    """Return cells as text without surrounding space; empty ones as ``""``."""
    return pc.utf8_trim_whitespace(cells.cast(pa.string()).fill_null(""))


def is_blank(cells: Cells) -> NDArray[np.bool_]:
    """Return which cells have nothing in them."""
    return np.asarray(pc.equal(as_text(cells), "") if is_text(cells) else cells.is_null())


def as_words(cells: Cells) -> list[str]:
    """Return cells as text; a long code that is stored as a float gets digits, not an exponent."""
    words = [word or "" for word in cells.cast(pa.string()).to_pylist()]
    if not pa.types.is_floating(cells.type):
        return words
    return [f"{float(w):.0f}" if "e+" in w and _is_whole(float(w)) else w for w in words]


def _is_whole(value: float) -> bool:
    return value.is_integer() and abs(value) < 2**63


def as_floats(cells: Cells) -> NDArray[Any]:
    """Return binary numbers as an array of floats, with NaN for empty cells."""
    if not pa.types.is_floating(cells.type):
        cells = cells.cast(pa.float64(), safe=False)
    return np.asarray(cells)


def without(text: Cells, words: Iterable[str]) -> Cells:
    """Return text with null in place of some words, given in lower case, in any case."""
    found = pc.is_in(pc.utf8_lower(text), pa.array([*words], pa.string()))
    return pc.if_else(found, None, text)


def matches(text: Cells, pattern: str) -> NDArray[np.bool_]:
    """Return which cells contain a regular expression."""
    return np.asarray(pc.match_substring_regex(text, pattern).fill_null(False))


def first_match(text: Cells, pattern: str) -> int | None:
    """Return the first cell that contains a regular expression."""
    found = matches(text, pattern)
    return int(found.argmax()) if found.any() else None


def looks_empty(word: str) -> bool:
    """Return whether programs write this for a missing text: ``NA``, but not ``Na``."""
    return word in _EMPTY


@lru_cache(1 << 12)
def visible(text: str) -> str:
    """Return text without the differences that nobody sees."""
    if not text.isascii():
        text = re.sub("[\ufeff\u200b]", "", unicodedata.normalize("NFC", text))
    return " ".join(text.split())


def spelling(text: str) -> str:
    """Return a name or category as `visible` does, and a whole number without its ``.0``."""
    text = visible(text)
    return text[:-2] if text.endswith("0") and _WHOLE.fullmatch(text) else text


@lru_cache(1 << 12)
def category_key(text: str) -> str:
    """Return what all ways to write a category have in common."""
    key = spelling(text).casefold().replace("\u2019", "'").removeprefix("'")
    return _TRUTH.get(key, key)


def parse_numbers(text: Cells, mark: str) -> NDArray[np.float64]:
    """Return what `parse_amounts` does, without the signs: ``5 %`` is 0.05."""
    values, signs = parse_amounts(text, mark)
    return values if signs is None else np.where(signs == "%", values / 100, values)


def parse_amounts(text: Cells, mark: str) -> tuple[NDArray[np.float64], NDArray[np.str_] | None]:
    """Return the number in each cell or NaN, and its currency or ``%``; None if no cell has one.

    `mark` is the decimal mark. Separators of thousands are dropped, and ``(5)`` is -5.
    """
    if mark == ".":
        with suppress(pa.ArrowInvalid):
            text[:16].cast(pa.float64())  # a cast is slow to fail on many cells
            return as_floats(text), None
    coded = text.dictionary_encode(null_encoding="encode")
    text, places = coded.dictionary, np.asarray(coded.indices)
    found = pc.struct_field(pc.extract_regex(text, f"(?P<sign>{_CURRENCY}|%)"), 0)
    signs = None
    if found.null_count < len(found):
        signs = np.array(found.fill_null("").to_pylist())[places]
    text = _bare(text)
    text = pc.if_else(matches(text, NUMBER[mark]), text, None)
    text = pc.replace_substring_regex(text, GROUPING[mark], "")
    text = pc.utf8_lower(pc.replace_substring(text, mark, "."))
    return as_floats(pc.replace_substring(text, "d", "e"))[places], signs


def _bare(text: Cells) -> Cells:
    """Return amounts without their currency or ``%``, and with a leading minus if negative."""
    text = pc.replace_substring_regex(text, rf"^'|\pZ*({_CURRENCY}|%)\pZ*", "")
    text = pc.replace_substring_regex(text, "[\u2212\u2013]", "-")
    return pc.replace_substring_regex(text, r"^\((.*)\)$|^(.*\d)-$", r"-\1\2")


def negated(text: Cells, values: NDArray[Any]) -> NDArray[np.bool_]:
    """Return which `values` are negative because their cells read ``(5)`` or ``5-``."""
    found: NDArray[np.bool_] = values < 0
    return found & matches(text, "\\(|\\d\\D*[-\u2212\u2013]\\D*$") if found.any() else found


def without_zeros(text: Cells) -> Cells:
    """Return text with ``1.1`` for ``1.10``; ``1.0`` stays, as no reading tells it from ``1``."""
    return pc.replace_substring_regex(text, r"^(\d+[.,]\d*[1-9])0+$", r"\1")


def may_be_quantities(text: Cells) -> NDArray[np.bool_]:
    """Return which cells may be numbers, with any decimal mark or unit, or dates."""
    found = matches(text, f"{_DATE}|{_WITH_UNIT}")
    for mark in ".,":
        found = found | np.isfinite(parse_numbers(text, mark))
    return found


def common_unit(text: Cells) -> str:
    """Return the word that follows the number in all cells, as in ``72 m²``; else ``""``."""
    if not matches(text, _WITH_UNIT).all():
        return ""
    units = {*pc.replace_substring_regex(text, r"^[-+\d.,\pZ]+", "").unique().to_pylist()} - {""}
    return units.pop() if len(units) == 1 else ""


def decimal_mark(text: Cells) -> str | None:
    """Return the decimal mark with which more cells are numbers; None if both do as well."""
    marked = text.filter(matches(text, "[.,]"))
    marked = marked.filter(~matches(marked, AMBIGUOUS))[:100]
    if not len(marked):
        return None
    counts = count_marks(_bare(marked).to_pylist())
    return None if counts["."] == counts[","] else max(counts, key=counts.__getitem__)


def zone_of(text: Cells) -> str:
    """Return the first time zone that a cell names, such as ``+02:00``; else ``""``."""
    at = first_match(text, _ZONED)
    return "" if at is None else pc.extract_regex(text[at], _ZONED)["zone"].as_py()


def _offsets(text: Cells, pattern: str) -> NDArray[np.float64]:
    """Return by how many days the zone in each cell is ahead of UTC; NaN if it has none."""
    found = pc.extract_regex(text, pattern)
    hours, minutes = (
        as_floats(pc.replace_substring_regex(pc.struct_field(found, name), "^$", "0"))
        for name in ("hours", "minutes")
    )
    return (hours + np.copysign(minutes, hours) / 60) / 24


def parse_dates(
    text: Cells, order: str, zone: str = "", *, fractions: bool = True
) -> NDArray[np.float64]:
    """Return days since 1970 by the clock in each cell, or NaN; `order` is %d-%m or %m-%d.

    A year of two digits is one of 1969 to 2068. `fractions` are those of seconds. Given a `zone`,
    times that name another are converted to it.
    """
    if zone:
        ahead = _offsets(text, _ZONED) - _offsets(pa.array([zone]), _ZONE)
        return parse_dates(text, order, fractions=fractions) - np.nan_to_num(ahead)
    for unit, per_day in [("s", 86400), ("us", 86400e6)][: 1 + fractions]:
        with suppress(pa.ArrowInvalid):
            text[:16].cast(pa.timestamp(unit))
            return as_floats(text.cast(pa.timestamp(unit)).cast(pa.int64())) / per_day
    days, rest = np.full(len(text), np.nan), np.flatnonzero(matches(text, _DATE))
    compact = r"^(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)"
    text = pc.replace_substring_regex(text, compact, r"\1-\2-\3T\4:\5:\6")
    digits = pc.struct_field(pc.extract_regex(text, r":\d\d:\d\d[.,](?P<digits>\d+)"), 0)
    seconds = as_floats(pc.binary_join_element_wise("0", digits.fill_null("0"), "."))
    text = pc.replace_substring_regex(text, r"(:\d\d)[.,]\d+( ?[AaPp][Mm])$", r"\1\2")
    text = pc.replace_substring_regex(text, r"(:\d\d)([.,]\d+)? ?(Z|UTC|[-+][\d:]+)?$", r"\1")
    text = pc.replace_substring_regex(text, r"(\d)T|[-./, ]+", r"\1-")
    dates = [f"{start}-{year}" for start in (order, "%d-%b", "%b-%d") for year in _YEARS]
    for form in [date + time for time in _TIMES for date in ("%Y-%m-%d", "%Y-%m", *dates)]:
        if rest.size:
            stamps = pc.strptime(text.take(rest), form, "s", error_is_null=True)
            found = as_floats(stamps.cast(pa.int64())) / 86400
            valid = found > -350_000  # the year has four digits
            days[rest[valid]], rest = found[valid], rest[~valid]
    return days + seconds / 86400 if fractions else days


def in_century(days: NDArray[Any], short: NDArray[np.bool_], middle: Any) -> NDArray[np.float64]:
    """Return days, those with `short` years moved to within 50 years of the day `middle`."""
    return np.where(short, days - CENTURY * np.round((days - middle) / CENTURY), days)


def middle_of_dates(days: NDArray[Any], short: NDArray[np.bool_]) -> float:
    """Return the day in whose century the dates with `short` years lie closest together."""
    if not short.all():
        return float(np.median(days[~short]))
    days = np.sort(days)
    gaps = np.diff(days, append=days[0] + CENTURY)
    widest = int(gaps.argmax())
    middle = float(days[widest] - (CENTURY - gaps[widest]) / 2)
    return middle - CENTURY * (middle > 60 * 365.25)  # tables are rarely about the years after 2030


def date_orders(text: Cells) -> list[str]:
    """Return the orders of day and month that fit best and differ; none if these are no dates."""
    filled = len(text) - text.null_count
    if matches(text, _DATE).sum() <= filled / 2:
        return []
    days = {order: parse_dates(text, order) for order in ("%d-%m", "%m-%d")}
    counts = {order: int(np.isfinite(found).sum()) for order, found in days.items()}
    best = [order for order in days if counts[order] == max(counts.values()) > 0.9 * filled]
    if best and not matches(text, r"^\d\d?[-./ ]+\d").any():
        return [ISO]
    return best[:1] if matches(text, r"^\d\d?\.").any() else best
