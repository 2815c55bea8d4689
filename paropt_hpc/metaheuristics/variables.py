"""The kinds of variables: the bounds of their columns, and the values that these stand for."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, ClassVar, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError

Rows: TypeAlias = NDArray[np.float64]
#: ratio of a range to its least size, from which on a linear scale keeps under four digits there
_WIDE = 1e12
#: asinh of a bound, divided by the degree of the root that the scale asinh takes of large values
_REACH = 5


@whole_numbers
@dataclass(frozen=True)
class Real:
    """A real number in [low, high].

    Parameters
    ----------
    low, high : float
        Finite, low < high; above 0 if `log`.
    log : bool
        Search on a logarithmic scale, e.g. for a learning rate.
    size : int, optional
        Length of a vector; default: a single number.
    step : float, optional
        Take only low, low + step, low + 2 step and so on; not with `log`.
    asinh : bool, optional
        Search in p sinh(asinh(x) / p), which is linear from -1 to 1 and a p-th root beyond; p
        grows with the bounds, to 9 for ±1e20. By default `minimize` does so if the bounds stand
        for infinity, unless the guess is of their size.
    """

    kind: ClassVar[str] = "real"
    low: float
    high: float
    log: bool = False
    size: int | None = None
    step: float | None = None
    asinh: bool | None = field(default=None, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        _check_range("real", self.low, self.high, self.log, self.size)
        _check_step(self)
        if self.asinh and (self.log or self.step):
            raise ConfigError("asinh excludes log and step; remove one")

    def bounds(self) -> tuple[float, float]:
        """Return the bounds of a column."""
        if self.step:
            return _step_bounds(self, self.step)
        if self.asinh:
            return float(self.encode(self.low)), float(self.encode(self.high))
        return (math.log(self.low), math.log(self.high)) if self.log else (self.low, self.high)

    def decode(self, rows: Rows) -> NDArray[Any]:
        """Return the values of columns, one row for each point."""
        return decoding_of(self)(rows)

    def encode(self, value: Any) -> Rows:
        """Return the columns of a value."""
        numbers = np.asarray(value, np.float64)
        return encoding(numbers) if (encoding := encoding_of(self)) else numbers

    @property
    def _root(self) -> float:
        # On a logarithmic scale, all decades below a large optimum would be one wide plateau.
        return max(1.0, math.asinh(max(-self.low, self.high)) / _REACH)


def slope(variable: object, values: Rows) -> Rows:
    """Return the derivative of the values of a real variable by their columns."""
    if not isinstance(variable, Real) or not (variable.log or variable.asinh):
        return np.ones_like(values)
    if variable.log:
        return values
    return np.hypot(1, values) / np.cosh(np.arcsinh(values) / variable._root)


def needs_asinh(variable: object) -> bool:
    """Return whether a variable has no scale yet, and a linear one would lose its small values."""
    if not isinstance(variable, Real) or variable.asinh is not None:
        return False
    least = max(1, variable.low, -variable.high)
    return not (variable.log or variable.step) and variable.high - variable.low > _WIDE * least


def _to_12_digits(values: Rows) -> Rows:
    """Round positive numbers, so that they survive encoding and decoding by logarithms."""
    scale = 10.0 ** np.minimum(11 - np.floor(np.log10(values)), 300)
    return np.rint(values * scale) / scale


@whole_numbers
@dataclass(frozen=True)
class Integer:
    """An integer in [low, high], both included.

    Parameters
    ----------
    low, high : int
        low < high; low at least 1 if `log`.
    log : bool
        Search on a logarithmic scale, e.g. for a batch size.
    size : int, optional
        Length of a vector; default: a single integer.
    step : int, optional
        Take only low, low + step, low + 2 step and so on; not with `log`.
    """

    kind: ClassVar[str] = "integer"
    low: int
    high: int
    log: bool = False
    size: int | None = None
    step: int | None = None

    def __post_init__(self) -> None:
        _check_range("integer", self.low, self.high, self.log, self.size)
        _check_step(self)
        if self.low != int(self.low) or self.high != int(self.high):
            raise ConfigError(f"integer bounds must be whole, got {self.low} and {self.high}")
        if max(abs(self.low), abs(self.high)) > 2**53:  # beyond it float64 has gaps
            raise ConfigError(
                f"integer bounds must be within 2**53, got {self.low} and {self.high}"
            )

    def bounds(self) -> tuple[float, float]:
        """Return the bounds of a column: 0.5 outside, so that all integers are equally likely."""
        if self.step:
            return _step_bounds(self, self.step)
        low, high = self.low - 0.5, self.high + 0.5
        return (math.log(low), math.log(high)) if self.log else (low, high)

    def decode(self, rows: Rows) -> NDArray[Any]:
        """Return the values of columns, one row for each point."""
        return decoding_of(self)(rows).astype(np.int64)

    def encode(self, value: Any) -> Rows:
        """Return the columns of a value."""
        numbers = np.asarray(value, np.float64)
        return np.log(numbers) if self.log else numbers


@dataclass(frozen=True)
class Categorical:
    """One of several values without an order.

    Parameters
    ----------
    choices : sequence
        At least two values of any type that can be compared by ``==``.
    size : None
        Leave it out: a categorical variable is always a single value.
    """

    kind: ClassVar[str] = "categorical"
    choices: Sequence[Any]
    size: None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "choices", tuple(self.choices))
        if len(self.choices) < 2:
            raise ConfigError(f"a categorical needs at least 2 choices, got {len(self.choices)}")

    def bounds(self) -> tuple[float, float]:
        """Return the bounds of a column."""
        return -0.5, len(self.choices) - 0.5

    def decode(self, rows: Rows) -> NDArray[Any]:
        """Return the values of columns, one row for each point."""
        return as_objects(self.choices)[decoding_of(self)(rows).astype(np.intp)]

    def encode(self, value: Any) -> Rows:
        """Return the columns of a value."""
        if value not in self.choices:
            raise ValueError(f"value must be one of {self.choices}, got {value!r}")
        same = (i for i, choice in enumerate(self.choices) if choice is value)  # True equals 1
        return np.asarray(next(same, self.choices.index(value)), np.float64)


@whole_numbers
@dataclass(frozen=True)
class Binary:
    """A truth value.

    Parameters
    ----------
    size : int, optional
        Length of a vector; default: a single truth value.
    """

    kind: ClassVar[str] = "binary"
    size: int | None = None

    def __post_init__(self) -> None:
        _check_size("binary", self.size)

    def bounds(self) -> tuple[float, float]:
        """Return the bounds of a column."""
        return 0.0, 1.0

    def decode(self, rows: Rows) -> NDArray[Any]:
        """Return the values of columns, one row for each point."""
        return decoding_of(self)(rows)

    def encode(self, value: Any) -> Rows:
        """Return the columns of a value."""
        return np.asarray(value, bool).astype(np.float64)


@whole_numbers
@dataclass(frozen=True)
class Permutation:
    """A permutation of 0 to size - 1, such as a tour.

    Parameters
    ----------
    size : int
        At least 2.
    """

    kind: ClassVar[str] = "permutation"
    size: int

    def __post_init__(self) -> None:
        _check_size("permutation", self.size, minimum=2)

    def bounds(self) -> tuple[float, float]:
        """Return the bounds of a column."""
        return 0.0, self.size - 1.0

    def decode(self, rows: Rows) -> NDArray[Any]:
        """Return the rank of each key; equal keys keep their order."""
        return decoding_of(self)(rows)

    def encode(self, value: Any) -> Rows:
        """Return the columns of a value."""
        order = np.asarray(value, np.float64)
        if not np.array_equal(np.sort(order.ravel()), np.arange(self.size)):
            raise ValueError(f"value must be a permutation of 0 to {self.size - 1}, got {value!r}")
        return order


@dataclass(frozen=True)
class Fixed:
    """A named value that the objective gets, but that is not searched.

    Parameters
    ----------
    value : object
        A number, an array, or any other value.
    """

    value: Any


Variable: TypeAlias = Real | Integer | Categorical | Binary | Permutation


def count_values(variable: Variable) -> ArrayLike:
    """Return how many values each column of a variable has; their product counts its values."""
    if isinstance(variable, Permutation):
        return np.arange(variable.size, 0, -1)
    if isinstance(variable, Categorical):
        return len(variable.choices)
    if isinstance(variable, Binary):
        return 2
    if isinstance(variable, Real) and not variable.step:
        return math.inf
    return _steps(variable, variable.step or 1) + 1


def _steps(variable: Real | Integer, step: float) -> int:
    """Return how many steps fit into the range; in decimal, where 0.3 / 0.1 is 3."""
    span = Decimal(str(variable.high)) - Decimal(str(variable.low))
    return int(span / Decimal(str(step)) + Decimal("1e-9"))


def _step_bounds(variable: Real | Integer, step: float) -> tuple[float, float]:
    """Return bounds half a step outside, so that all values are equally likely."""
    return variable.low - step / 2, variable.low + (_steps(variable, step) + 0.5) * step


class Formula(NamedTuple):
    """Converts columns; with a vector for each parameter, those of many variables at once."""

    function: Callable[..., NDArray[Any]]
    #: numbers, or vectors with an entry for each column
    parameters: tuple[Any, ...] = ()
    #: further arguments, which must be the same for all columns
    constants: tuple[int, ...] = ()

    def __call__(self, columns: Rows) -> NDArray[Any]:
        """Return the converted columns."""
        return self.function(columns, *self.parameters, *self.constants)


def decoding_of(variable: Variable) -> Formula:
    """Return what turns the columns of a variable into its numbers; a choice is its index."""
    if isinstance(variable, Permutation):
        return Formula(_ranks, constants=(variable.size,))
    if isinstance(variable, Categorical):
        return Formula(_nearest_integer, (0, len(variable.choices) - 1))
    if isinstance(variable, Binary):
        return Formula(np.greater_equal, (0.5,))
    ends = variable.low, variable.high
    if step := variable.step:
        digits = max(-int(Decimal(str(one)).as_tuple().exponent) for one in (variable.low, step))
        return Formula(_nearest_step, (*ends, step, _steps(variable, step)), (min(digits, 300),))
    if isinstance(variable, Integer):
        return Formula(_integer_from_log if variable.log else _nearest_integer, ends)
    if variable.asinh:
        return Formula(_from_asinh, (*ends, variable._root))
    return Formula(_from_log if variable.log else clipped, ends)


def encoding_of(variable: Variable) -> Formula | None:
    """Return what turns the numbers of a variable into its columns; None if they are the same."""
    if isinstance(variable, Real) and variable.asinh:
        return Formula(_to_asinh, (variable._root,))
    return Formula(np.log) if getattr(variable, "log", False) else None


def as_objects(values: Sequence[Any]) -> NDArray[np.object_]:
    """Return a vector of values, even if these are sequences themselves."""
    return np.fromiter(values, object, len(values))


def clipped(values: Rows, low: ArrayLike, high: ArrayLike) -> Rows:
    """Return `numpy.clip`, which takes three times as long for a few values."""
    above: Rows = np.maximum(values, low)
    return np.minimum(above, high, out=above)


def _from_log(rows: Rows, low: Rows, high: Rows) -> Rows:
    return clipped(_to_12_digits(np.exp(rows)), low, high)


def _from_asinh(rows: Rows, low: Rows, high: Rows, root: Rows) -> Rows:
    sizes = np.sinh(root * np.arcsinh(np.abs(rows) / root))
    with np.errstate(divide="ignore"):
        return clipped(np.copysign(_to_12_digits(sizes), rows), low, high)


def _to_asinh(numbers: Rows, root: Rows) -> Rows:
    return root * np.sinh(np.arcsinh(numbers) / root)


def _nearest_integer(rows: Rows, low: Rows, high: Rows) -> Rows:
    return clipped(np.rint(rows), low, high) + 0.0  # never -0.0


def _integer_from_log(rows: Rows, low: Rows, high: Rows) -> Rows:
    return _nearest_integer(np.exp(rows), low, high)


def _nearest_step(rows: Rows, low: Rows, high: Rows, step: Rows, last: Rows, digits: int) -> Rows:
    """Return the nearest values as one would type them: 0.3, not 0.30000000000000004."""
    steps = clipped(np.rint((rows - low) / step), 0, last)
    return clipped(np.round(low + steps * step, digits) + 0.0, low, high)  # never -0.0


def _ranks(rows: Rows, size: int) -> NDArray[np.int64]:
    keys = rows.reshape(-1, size)
    ranks = np.empty(keys.shape, np.int64)
    np.put_along_axis(ranks, np.argsort(keys, axis=1, kind="stable"), np.arange(size)[None], axis=1)
    return ranks.reshape(rows.shape)


def _check_step(variable: Real | Integer) -> None:
    step, span = variable.step, variable.high - variable.low
    if step is None:
        return
    if variable.log:
        raise ConfigError("step and log exclude each other; remove one, or list the choices")
    if not (span / 2**53 < step < math.inf and _steps(variable, step)):
        raise ConfigError(f"step must be above 0 and at most the range, {span:g}, got {step}")
    if isinstance(variable, Integer) and step != int(step):
        raise ConfigError(f"the step of an integer must be whole, got {step}")


def _check_range(kind: str, low: float, high: float, log: bool, size: int | None) -> None:
    _check_size(kind, size)
    if not (math.isfinite(low) and math.isfinite(high) and low < high):
        raise ConfigError(f"a {kind} needs finite bounds with low < high, got {low} and {high}")
    if not math.isfinite(high - low):
        raise ConfigError(f"the range of a {kind} must be finite, got {low} to {high}")
    if log and low <= 0:
        raise ConfigError(f"a {kind} on a log scale needs a lower bound above 0, got {low}")


def _check_size(kind: str, size: int | None, minimum: int = 1) -> None:
    if size is not None and (size % 1 != 0 or size < minimum):
        raise ConfigError(f"the size of a {kind} must be at least {minimum}, got {size}")
