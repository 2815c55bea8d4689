"""Numbers with a currency or ``%``: a column has one such sign, and other cells are converted."""

import re
from collections import Counter
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.train.data.tables.parsing import Cells

# What each symbol may stand for.
_CODES = {
    "$": ("USD", "US$", "CAD", "C$", "AUD", "A$"),
    "US$": ("USD",),
    "C$": ("CAD",),
    "A$": ("AUD",),
    "€": ("EUR",),
    "£": ("GBP",),
    "¥": ("JPY", "CNY"),
    "₹": ("INR",),
    "kr": ("kr.", "SEK", "NOK", "DKK"),
    "kr.": ("SEK", "NOK", "DKK"),
    "zł": ("PLN",),
}
_MANY = 10  # numbers that are not all small by chance


class SignError(Exception):
    """A number cannot be converted: its place, and what is wrong with it."""


def same_sign(one: str, other: str) -> bool:
    """Return whether two signs or units mean the same, as ``€`` and ``EUR``."""
    one, other = one.replace(" ", ""), other.replace(" ", "")
    return one == other or one in _CODES.get(other, ()) or other in _CODES.get(one, ())


def usual_sign(signs: NDArray[np.str_]) -> str:
    """Return the sign of a column whose numbers have these; a bare amount has any currency."""
    counts = Counter(signs.tolist())
    if counts["%"] < counts[""]:
        del counts["%"]
    del counts[""]
    return counts.most_common(1)[0][0] if counts else ""


def affixes(cells: Cells, sign: str) -> tuple[str, str]:
    """Return what the cells write before and after a number, given their sign or unit."""
    for cell in cells.to_pylist() if sign else ():
        if found := re.search(rf"(?<=[\d.])\s*{re.escape(sign)}(?=\W*$)", cell or ""):
            return "", found[0]
        if found := re.search(rf"{re.escape(sign)}\s*(?=\W*\d)", cell or ""):
            return found[0], ""
    return "", ""


def converted(
    values: NDArray[Any], signs: NDArray[np.str_] | None, sign: str, usual: tuple[float, ...]
) -> tuple[NDArray[Any], Counter[tuple[str, float]]]:
    """Return numbers in the notation of a column, and count the others by sign and factor.

    `values` and `signs` are from `parse_amounts`. The column has the `sign`, and `usual` is its
    lowest, mean and highest number, or empty if unknown. Raise SignError if a number has another
    currency, or may be a percentage as well as a fraction.
    """
    signs = np.full(len(values), "") if signs is None else signs
    known, counts = ~np.isnan(values), Counter[tuple[str, float]]()
    for found in np.unique(signs[known]).tolist():
        if same_sign(found, sign) or (not found and sign != "%"):
            continue
        places = np.flatnonzero(known & (signs == found))
        if found and sign:
            raise SignError(places[0], f"is in {found}, but the column is in {sign}; convert it")
        factor = _factor(values[places], 100 if sign else 0.01, usual) if "%" in sign + found else 1
        if factor is None:
            place = places[values[places].nonzero()[0][0]]
            both = f"{values[place]:g} % or {100 * values[place]:g} %"
            raise SignError(place, f"may mean {both}; write it with its %, like the column")
        values = values.astype(np.float64)
        values[places] *= factor
        counts[found, factor] += len(places)
    return values, counts


def _factor(values: NDArray[Any], factor: float, usual: tuple[float, ...]) -> float | None:
    """Return 1 or `factor`, whichever brings numbers into the usual range; None if both do."""
    if not usual or not values.any():
        return 1
    low, mean, high = usual
    margin = (high - low) / 10

    def fit(scaled: NDArray[Any]) -> bool:
        return bool(((scaled >= low - margin) & (scaled <= high + margin)).mean() >= 0.9)

    as_written, scaled = fit(values), fit(values * factor)
    if factor < 1 and as_written == scaled:  # bare numbers up to 1 are fractions
        return factor if max(-low, high) <= 1 else 1
    if not (as_written and scaled):
        return factor if scaled else 1
    all_small = len(values) >= _MANY and abs(mean) > 2 * np.abs(values).max()
    return factor if all_small else None
