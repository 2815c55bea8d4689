"""Search spaces: the variables, and their representation as rows of float64.

Algorithms work on *rows*: float64 vectors within ``lower`` and ``upper``, one or more columns for
each variable. Objectives get *values*: the result of `Space.decode` for a row. Every row can be
decoded, so any algorithm can search any space. Encoding and decoding returns the same value.

==============  =============================  ==================================================
variable        row                            value
==============  =============================  ==================================================
`Real`          the number, or its logarithm   float
`Integer`       the number, or its logarithm   int: the nearest one
`Categorical`   the index of the choice        one of the choices
`Binary`        0 to 1                         bool: at least 1/2
`Permutation`   n keys                         the rank of each key; it is encoded as itself
`Fixed`         no column                      always the same
==============  =============================  ==================================================
"""

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.number_format import Rounding
from paropt_hpc.metaheuristics.row_decoder import Decoder
from paropt_hpc.metaheuristics.variables import (
    Binary,
    Categorical,
    Fixed,
    Integer,
    Permutation,
    Real,
    Variable,
    clipped,
    count_values,
)
from paropt_hpc.runs.memory_check import check_memory

__all__ = ["Binary", "Categorical", "Fixed", "Integer", "Permutation", "Real", "Variable"]

Rows: TypeAlias = NDArray[np.float64]
_ROUNDING = 1e-8  # relative; spreadsheets save about ten digits
_VARIABLES = (Real, Integer, Categorical, Binary, Permutation)

_COLUMN_BYTES = 90  # at least, while the bounds and the kinds of the columns are made
_ALWAYS_FITS = 100_000  # columns


class Space:
    """A set of points to search.

    Parameters
    ----------
    variables : Variable or mapping of str to Variable
        A single variable, whose value the objective gets, or named ones, of which it gets a dict.

    Attributes
    ----------
    names : tuple of str
        Of all variables, in their order.
    variables : dict of str to Variable
        Those that are searched.
    fixed : dict
        The values of the others.
    is_plain : bool
        Whether a row is its own vector: all variables are real, linear and without steps.
    dimension : int
        Columns of a row.
    lower, upper : ndarray, shape (dimension,), float64
        The bounds of the columns.
    kinds : tuple of str, length dimension
        ``real``, ``integer``, ``categorical``, ``binary`` or ``permutation`` for each column.

    Examples
    --------
    >>> space = Space({"rate": Real(1e-4, 1, log=True), "layers": Integer(1, 3)})
    >>> row = space.encode({"rate": 0.01, "layers": 2})
    >>> space.decode(row)["layers"]
    2
    """

    def __init__(self, variables: Variable | Mapping[str, Variable | Fixed]) -> None:
        self.named = isinstance(variables, Mapping)
        given = variables if isinstance(variables, Mapping) else {"": variables}
        self.names = tuple(given)
        self.fixed = {name: one.value for name, one in given.items() if isinstance(one, Fixed)}
        named = {name: one for name, one in given.items() if not isinstance(one, Fixed)}
        for name, variable in named.items():
            if not isinstance(variable, _VARIABLES):
                expected = ", ".join(kind.__name__ for kind in _VARIABLES)
                raise ConfigError(
                    f"variable {name!r} must be one of {expected}, got {type(variable).__name__}"
                )
        if not named:
            raise ConfigError("a space needs at least one variable that is not fixed")
        self.variables: dict[str, Variable] = dict(named)
        sizes = [variable.size or 1 for variable in named.values()]
        if (total := sum(map(int, sizes))) > _ALWAYS_FITS:
            nbytes = _COLUMN_BYTES * min(total, 2**64)
            check_memory(nbytes, f"a space of {total:,} variables", "use fewer")
        ends = np.cumsum([0, *sizes])
        self.columns = {
            name: slice(int(first), int(last))
            for name, first, last in zip(named, ends[:-1], ends[1:], strict=True)
        }
        self.dimension = int(ends[-1])
        self.lower = np.repeat([v.bounds()[0] for v in named.values()], sizes).astype(np.float64)
        self.upper = np.repeat([v.bounds()[1] for v in named.values()], sizes).astype(np.float64)
        self.kinds = tuple(np.repeat([v.kind for v in named.values()], sizes).tolist())
        self._encoded = {name: one for name, one in named.items() if not _is_plain(one)}
        self.is_plain = not (self._encoded or self.fixed)
        self._roundings: dict[int, Rounding] = {}  # by column

    @cached_property
    def _decoder(self) -> Decoder:
        return Decoder(self.names, self.variables, self.columns, self.fixed, self._encoded)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_decoder"}

    @classmethod
    def box(cls, lower: ArrayLike, upper: ArrayLike) -> "Space":
        """Return a space of real vectors between two corners.

        Parameters
        ----------
        lower, upper : array_like, shape (d,)
            Finite, lower < upper in each column.
        """
        low, high = np.broadcast_arrays(
            np.atleast_1d(np.asarray(lower, np.float64)), np.asarray(upper, np.float64)
        )
        if low.ndim != 1 or not (np.isfinite(low) & np.isfinite(high) & (low < high)).all():
            raise ConfigError(
                f"bounds must be finite vectors with lower < upper, got {lower!r}, {upper!r}"
            )
        space = cls(Real(float(low.min()), float(high.max()), size=low.size))
        space.lower, space.upper = low.copy(), high.copy()
        return space

    def round_as(self, formats: Sequence[str]) -> None:
        """Let real values be those that a program gets by these formats, one for each column."""
        lower, upper = self._exact_vectors(np.array([self.lower, self.upper])).tolist()
        for name, one in self.variables.items():
            if isinstance(one, Real):
                for i in range(self.dimension)[self.columns[name]]:
                    # A value between two steps could not be read from the table again.
                    self._roundings[i] = Rounding(
                        "" if one.step else formats[i], lower[i], upper[i]
                    )
        self.is_plain &= not self._roundings
        vars(self).pop("count", None)

    def _round(self, values: Rows) -> Rows:
        for i, rounding in self._roundings.items():
            values[:, i] = [*map(rounding, values[:, i].tolist())]
        return values

    @cached_property
    def levels(self) -> Rows:
        """How many values each column has, infinite for a real one."""
        levels = np.empty(self.dimension)
        for name, variable in self.variables.items():
            levels[self.columns[name]] = count_values(variable)
        return levels

    @cached_property
    def count(self) -> float:
        """How many points there are; infinite with a real variable without steps."""
        levels = self.levels.tolist()
        for column, rounding in self._roundings.items():
            levels[column] = min(levels[column], rounding.count)
        return float(math.prod(levels))

    def is_only(self, kind: str) -> bool:
        """Return whether all columns are of this kind."""
        return set(self.kinds) == {kind}

    @whole_numbers
    def sample(self, count: int, rng: np.random.Generator) -> Rows:
        """Draw rows uniformly.

        Returns
        -------
        ndarray, shape (count, dimension), float64
        """
        rows = rng.random((count, self.dimension))
        rows *= self.upper - self.lower
        rows += self.lower
        self._decoder.rank_keys(rows)
        return rows

    def clip(self, rows: Rows) -> Rows:
        """Return rows moved to the nearest point within the bounds; NaN becomes the lower bound."""
        return np.minimum(np.fmax(rows, self.lower), self.upper)

    def decode(self, row: Rows) -> Any:
        """Return the value of one row.

        Parameters
        ----------
        row : ndarray, shape (dimension,), float64

        Returns
        -------
        dict, ndarray, or scalar
            A dict for named variables; for a single one its value, an array if it has a size.
        """
        return self.decode_each(row[None, :])[0]

    def decode_each(self, rows: Rows) -> list[Any]:
        """Return what `decode` returns for each row, in far less time.

        Parameters
        ----------
        rows : ndarray, shape (m, dimension), float64
        """
        vectors, decoder = self._within_bounds(rows), self._decoder
        return decoder.dicts(vectors) if self.named else decoder.values(vectors)

    def decode_batch(self, rows: Rows) -> Any:
        """Return the values of many rows at once, for objectives that take them all.

        Parameters
        ----------
        rows : ndarray, shape (m, dimension), float64

        Returns
        -------
        dict of str to ndarray, or ndarray
            Arrays of shape (m,) or (m, size); a bare array for a single variable.
        """
        values = self._decoder.arrays(self._within_bounds(rows))
        return values if self.named else values[""]

    def _within_bounds(self, rows: Rows) -> Rows:
        """Return the vectors of rows that may lie outside the bounds."""
        if rows.ndim != 2 or rows.shape[1] != self.dimension:
            raise ValueError(f"rows must have shape (m, {self.dimension}), got {rows.shape}")
        vectors = clipped(rows, self.lower, self.upper)
        self._decoder.decode(rows, vectors)
        return self._round(vectors)

    def vectors(self, rows: Rows, *, fixed: bool = True) -> Rows:
        """Return points as numbers in the user's units, for objectives that take a vector.

        A choice is its index, a truth value 0 or 1. Rows of the same point give the same vector.

        Parameters
        ----------
        rows : ndarray, shape (dimension,) or (m, dimension), float64
        fixed : bool
            Include the fixed variables, each at its place.
        """
        vectors = self._round(self._exact_vectors(rows))
        if fixed and self.fixed:
            places, numbers = self.fixed_numbers
            vectors = np.insert(vectors, places, numbers, axis=1)
        return vectors if np.asarray(rows).ndim == 2 else vectors[0]

    def _exact_vectors(self, rows: Rows) -> Rows:
        vectors = np.array(rows, np.float64, ndmin=2)
        if self._encoded:
            self._decoder.decode(vectors, vectors)
        return vectors

    @cached_property
    def fixed_numbers(self) -> tuple[list[int], list[float]]:
        """The columns before which a vector has fixed numbers, and these numbers."""
        numbers: list[float] = []
        places, column = [], 0
        for name in self.names:
            if name in self.columns:
                column = self.columns[name].stop
                continue
            value = np.ravel(self.fixed[name])
            own = value.tolist() if value.dtype.kind in "fiub" else [0]  # index of the only choice
            places += [column] * len(own)
            numbers += own
        return places, numbers

    def rows_of(self, vectors: ArrayLike) -> Rows:
        """Return the rows, within the bounds, of vectors without fixed variables; see `vectors`."""
        rows = np.array(vectors, np.float64)
        if self._encoded:
            self._decoder.encode(rows)
        return self.clip(rows)

    def snapped(self, rows: Rows) -> Rows:
        """Return the rows of the values that an objective gets for rows."""
        return self.rows_of(self.vectors(rows, fixed=False))

    def contains(self, vectors: Rows) -> NDArray[np.bool_]:
        """Return which numbers of vectors are values of their variables, apart from rounding."""
        nearest = self._exact_vectors(self.rows_of(vectors)).reshape(np.shape(vectors))
        real = np.array(self.kinds) == "real"
        return np.abs(vectors - nearest) <= _ROUNDING * real * np.abs(nearest)

    def encode(self, value: Any) -> Rows:
        """Return the row of a value, within the bounds.

        Parameters
        ----------
        value : dict, array_like, or scalar
            As `decode` returns it.

        Raises
        ------
        ValueError
            If a variable is missing, unknown, or its value cannot be encoded.
        """
        values = value if self.named else {"": value}
        if not isinstance(values, Mapping) or {*values, *self.fixed} != {*self.names}:
            raise ValueError(f"value must have the variables {list(self.variables)}, got {value!r}")
        row = np.empty(self.dimension)
        for name, variable in self.variables.items():
            with np.errstate(divide="ignore", invalid="ignore"):
                row[self.columns[name]] = variable.encode(values[name])
        if np.isnan(row).any():
            raise ValueError(f"value must be made of numbers, got {value!r}")
        return np.clip(row, self.lower, self.upper)


def _is_plain(variable: Variable) -> bool:
    return isinstance(variable, Real) and not (variable.log or variable.step or variable.asinh)
