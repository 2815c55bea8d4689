"""Real numbers as a program gets them: written by a format, or short enough for Fortran."""

import math
import re
from fractions import Fraction
from typing import Literal

#: what the comma means in a number that a program has printed
Comma = Literal["decimal", "thousands", "separator"]

# CalculiX and many other Fortran programs read this many characters, and drop the rest silently.
_FIELD = 20
_PRECISION = re.compile(r"[^{}]*?(?P<digits>\.\d+)?(?P<kind>[eEfFgG])")


def short_text(value: float) -> str:
    """Return a number with as many digits as fit into 20 characters, at least 13.

    Examples
    --------
    >>> short_text(0.1), short_text(7.118520791140672e-09)
    ('0.1', '7.11852079114067e-09')
    """
    text, digits = repr(float(value)), 16
    while len(text) > _FIELD:
        text, digits = repr(float(f"{value:.{digits}g}")), digits - 1
    return text


class Rounding:
    """Turns a number between two bounds into the one that a placeholder writes for it.

    `spec` is its format, such as ``12.4e``; an empty one, or one without a number between the
    bounds, means a plain placeholder. The `count` of results is finite only with fixed decimals.
    """

    def __init__(self, spec: str, low: float, high: float) -> None:
        found = _PRECISION.fullmatch(spec)
        self._spec = f"{found['digits'] or '.6'}{found['kind'].lower()}" if found else ""
        self._low, self._high = self._first(low, high), self._first(high, low)
        if self._spec and not low <= self._low <= self._high <= high:
            self._spec = ""
            self._low, self._high = self._first(low, high), self._first(high, low)
        self.count = math.inf
        if self._spec.endswith("f"):
            steps = (self._high - self._low) * 10.0 ** min(int(self._spec[1:-1]), 300)
            self.count = round(steps) + 1 if steps < 2**53 else math.inf

    def __call__(self, value: float) -> float:
        """Return the rounded number."""
        return min(max(self._written(value), self._low), self._high)

    def _written(self, value: float) -> float:
        return float(format(value, self._spec) if self._spec else short_text(value))

    def _first(self, bound: float, other: float) -> float:
        """Return the written number next to a bound, on the side of the other one."""
        sign = math.copysign(1, other - bound)
        if sign * self._written(bound) >= sign * bound:
            return self._written(bound)
        outside, inside = bound, other
        while (middle := outside + (inside - outside) / 2) not in (outside, inside):
            if sign * self._written(middle) >= sign * bound:
                inside = middle
            else:
                outside = middle
        return self._written(inside)


def is_coarse(difference: float) -> bool:
    """Return whether two values differ by a simple fraction, as two counts or accuracies do."""
    fraction = Fraction(abs(difference)).limit_denominator(10_000)
    return fraction.numerator <= 1000 and math.isclose(fraction, abs(difference), rel_tol=1e-10)
