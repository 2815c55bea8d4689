"""Dates in the cells of a small table, or amid the output of a program.

A *form* is a format of `datetime.strptime` for the day. A time of day and a time zone may follow
any date, as in ``31.01.2024 14:30`` or ``2024-01-31T14:30:05+01:00``.
"""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache

ISO = "%Y-%m-%d"
#: those that are tried if the user names none
FORMS = (
    ISO, "%Y/%m/%d", "%Y.%m.%d", "%Y-%m", "%d.%m.%Y", "%d.%m.%y",
    *(one.join(order) for one in "/-" for order in (("%d", "%m", "%Y"), ("%m", "%d", "%Y"))),
    *(one.join(order) for one in "/-" for order in (("%d", "%m", "%y"), ("%m", "%d", "%y"))),
    "%y/%m/%d", "%y-%m-%d", "%d-%b-%Y", "%d-%b-%y", "%d %b %Y", "%d %B %Y", "%b %d, %Y",
    "%B %d, %Y",
)  # fmt: skip

_FIELDS = {
    **dict.fromkeys(("%d", "%m", "%H", "%I", "%M", "%S"), r"\d\d?"),
    **dict.fromkeys(("%a", "%A", "%b", "%B", "%p"), r"[^\W\d]+"),
    "%Y": r"\d{4}",
    "%y": r"\d\d",
    "%j": r"\d{1,3}",
    "%f": r"\d{1,6}",
    "%z": r"(?:Z|[-+]\d\d:?\d\d)",
}
_CLOCK = (
    r"(?:[T _](?P<h>[01]?\d|2[0-4]):(?P<m>[0-5]\d)(?::(?P<s>[0-5]\d(?:\.\d+)?))?"
    r"(?: ?(?P<half>[AaPp])[Mm])?(?P<zone>Z|[-+]\d\d:?\d\d)?)?"
)


@lru_cache(64)
def pattern_of(form: str) -> re.Pattern[str]:
    """Return the pattern of a date that is no part of a longer word or number."""
    parts = (_FIELDS.get(one) or re.escape(one) for one in re.findall("%.|.", form))
    return re.compile(rf"(?<![\w./:-])(?P<day>{''.join(parts)}){_CLOCK}(?![\w/-]|\.\d)")


def date_of(match: re.Match[str], form: str) -> datetime | None:
    """Return the date in a match of `pattern_of`, in UTC if it has a zone; None if invalid."""
    with suppress(ValueError, OverflowError, re.error):
        hours = int(match["h"] or 0)
        if match["half"]:
            hours = hours % 12 + 12 * (match["half"] in "Pp")
        clock = timedelta(hours=hours, minutes=int(match["m"] or 0), seconds=float(match["s"] or 0))
        date = datetime.strptime(match["day"], form) + clock
        if match["zone"]:
            date = date.replace(tzinfo=datetime.strptime(match["zone"], "%z").tzinfo)
        return date.astimezone(UTC).replace(tzinfo=None) if date.tzinfo else date
    return None


def parse_date(cell: str, form: str) -> datetime | None:
    """Return the date that fills a cell; None if there is none in this form."""
    match = pattern_of(form).fullmatch(cell.strip().removeprefix("'"))
    return match and date_of(match, form)


def looks_like_date(cell: str) -> bool:
    """Return whether a cell is a date in any of `FORMS`."""
    return any(parse_date(cell, form) for form in FORMS)
