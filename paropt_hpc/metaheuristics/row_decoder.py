"""Converts between rows and values, for all variables of a kind at once."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from paropt_hpc.metaheuristics.variables import (
    Formula,
    Permutation,
    Rows,
    Variable,
    as_objects,
    decoding_of,
    encoding_of,
)

_Indices = NDArray[np.intp] | slice
_TYPES = {"real": np.float64, "binary": np.bool_}  # of the values; all others are integers


class _Scalars(NamedTuple):
    """The variables of one kind that have no size."""

    kind: str
    names: list[str]
    columns: _Indices


class Decoder:
    """The conversions of a `Space`, whose attributes are its parameters.

    A *vector* has the numbers of a point in the user's units, as in `Space.vectors`.
    """

    def __init__(
        self,
        names: Sequence[str],
        variables: Mapping[str, Variable],
        columns: Mapping[str, slice],
        fixed: Mapping[str, Any],
        encoded: Mapping[str, Variable],
    ) -> None:
        self._decodings = _merged(decoding_of, encoded, columns)
        self._encodings = _merged(encoding_of, encoded, columns)
        permutations = {name: one for name, one in encoded.items() if isinstance(one, Permutation)}
        self._rankings = _merged(decoding_of, permutations, columns)
        kinds: dict[str, list[str]] = {}
        self._sized: list[tuple[str, str, slice]] = []  # name, kind and columns
        for name, one in variables.items():
            if one.size is None:
                kinds.setdefault(one.kind, []).append(name)
            else:
                self._sized.append((name, one.kind, columns[name]))
        self._scalars = [
            _Scalars(kind, some, _indices([columns[name] for name in some]))
            for kind, some in kinds.items()
        ]
        choices = [one.choices for one in variables.values() if hasattr(one, "choices")]
        self._choices = as_objects([choice for some in choices for choice in some])
        self._plain_choices = as_objects([*map(_plain, self._choices)])
        self._first_choices = np.cumsum([0, *map(len, choices)])[:-1]
        self._fixed = fixed
        self._fixed_arrays = {k: one for k, one in fixed.items() if isinstance(one, np.ndarray)}
        #: has the order of the names, and the fixed values
        self._template = {name: _plain(fixed.get(name)) for name in names}

    def decode(self, rows: Rows, vectors: Rows) -> None:
        """Write those columns of the vectors of rows that differ from the rows."""
        for columns, formula in self._decodings:
            vectors[:, columns] = formula(rows[:, columns])

    def encode(self, vectors: Rows) -> None:
        """Turn vectors into rows, in place."""
        for columns, formula in self._encodings:
            with np.errstate(divide="ignore", invalid="ignore"):
                vectors[..., columns] = formula(vectors[..., columns])

    def rank_keys(self, rows: Rows) -> None:
        """Replace the keys of permutations by their ranks, in place."""
        for columns, formula in self._rankings:
            rows[:, columns] = formula(rows[:, columns])

    def arrays(self, vectors: Rows) -> dict[str, NDArray[Any]]:
        """Return the values of vectors as an array for each variable."""
        arrays = dict(self._template)
        for kind, names, columns in self._scalars:
            values = self._typed(vectors[:, columns], kind, self._choices)
            arrays.update(zip(names, np.ascontiguousarray(values.T), strict=True))
        for name, kind, columns in self._sized:
            arrays[name] = np.ascontiguousarray(vectors[:, columns], _TYPES.get(kind, np.int64))
        return arrays | {name: _repeated(one, len(vectors)) for name, one in self._fixed.items()}

    def values(self, vectors: Rows) -> list[Any]:
        """Return the value of each vector, if there is a single variable."""
        if self._sized:
            return [*vectors.astype(_TYPES.get(self._sized[0][1], np.int64), copy=False)]
        return [*self._typed(vectors, self._scalars[0].kind, self._plain_choices)[:, 0].tolist()]

    def dicts(self, vectors: Rows) -> list[dict[str, Any]]:
        """Return the values of each vector by name."""
        points = [self._template.copy() for _ in range(len(vectors))]
        for kind, names, columns in self._scalars:
            lines = self._typed(vectors[:, columns], kind, self._plain_choices).tolist()
            for point, line in zip(points, lines, strict=True):
                point.update(zip(names, line, strict=True))
        arrays = {name: _repeated(one, len(vectors)) for name, one in self._fixed_arrays.items()}
        for name, kind, columns in self._sized:
            arrays[name] = vectors[:, columns].astype(_TYPES.get(kind, np.int64))
        for name, values in arrays.items():
            for point, value in zip(points, values, strict=True):
                point[name] = _plain(value)
        return points

    def _typed(self, numbers: Rows, kind: str, choices: NDArray[np.object_]) -> NDArray[Any]:
        values: NDArray[Any] = numbers.astype(_TYPES.get(kind, np.int64), copy=False)
        return choices[values + self._first_choices] if kind == "categorical" else values


def _merged(
    formula_of: Callable[[Variable], Formula | None],
    variables: Mapping[str, Variable],
    columns: Mapping[str, slice],
) -> list[tuple[_Indices, Formula]]:
    """Return one formula for all variables that differ only in its parameters."""
    groups: dict[Formula, list[tuple[slice, tuple[Any, ...]]]] = {}
    for name, variable in variables.items():
        if formula := formula_of(variable):
            group = groups.setdefault(formula._replace(parameters=()), [])
            group.append((columns[name], formula.parameters))
    merged = []
    for formula, group in groups.items():
        slices, parameters = zip(*group, strict=True)
        sizes = [one.stop - one.start for one in slices]
        vectors = np.repeat(np.array(parameters, np.float64).T, sizes, axis=1)
        merged.append((_indices(slices), formula._replace(parameters=tuple(vectors))))
    return merged


def _indices(slices: Sequence[slice]) -> _Indices:
    """Return ascending slices as one index; a slice if possible, which copies nothing."""
    indices = np.concatenate([np.arange(one.start, one.stop) for one in slices])
    whole = slice(slices[0].start, slices[-1].stop)
    return whole if len(indices) == whole.stop - whole.start else indices


def _plain(value: Any) -> Any:
    return value.item() if isinstance(value, np.generic) else value


def _repeated(value: Any, count: int) -> NDArray[Any]:
    """Return a fixed value for each of `count` points."""
    if isinstance(value, int | float | np.generic | np.ndarray):
        return np.repeat(np.asarray(value)[None], count, axis=0)
    return as_objects([value] * count)
