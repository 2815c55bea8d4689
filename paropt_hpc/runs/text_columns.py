"""What the name of a column says about numbers that run 1, 2, 3."""

import re

_COUNTER = re.compile(
    r"(?i)(#|id|index|idx|key|rows?|record|entry|line|serial|sample|specimen|obs|observation|case"
    r"|run|trial|test|experiment|measurement|point|subject|patient|num|number|nummer|probe|messung)"
    r"([\W_]*(id|no|nr|num|number))?\W*|(.*[\W_])?(no|nr)\.?"
)
_AXIS = re.compile(
    r"(?i)[a-z]\d*$|time|day|week|month|year|hour|min|sec|step|age|cycle"
    r"|level|dose|size|temp|depth|zeit|jahr|monat|woche|alter|.*\S\s*[\[(].+[\])]$"  # or a unit
)


def names_a_counter(name: str) -> bool:
    """Return whether such a column numbers the rows, as ``sample`` or ``Test no.`` does."""
    return _COUNTER.fullmatch(name) is not None


def may_name_a_counter(name: str) -> bool:
    """Return whether only the other columns tell a quantity from a counter, as for ``i``."""
    return re.fullmatch("[ijknN]|(?i:steps?)", name) is not None


def names_an_axis(name: str) -> bool:
    """Return whether such a column is a quantity, as ``time`` or ``load [kN]`` is."""
    return _AXIS.match(name) is not None and not names_a_counter(name)
