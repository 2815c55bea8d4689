"""The travelling salesman problem: TSPLIB files, and the length of tours.

G. Reinelt, "TSPLIB - a traveling salesman problem library", ORSA Journal on Computing 3, 1991.
Distances between coordinates are integers, rounded as in section 2 of "TSPLIB 95".
"""

import gzip
import math
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paropt_hpc._util import nfs
from paropt_hpc._util.text_decoding import decode
from paropt_hpc.errors import DataError
from paropt_hpc.metaheuristics.space import Permutation, Rows, Space
from paropt_hpc.runs.memory_check import check_memory, check_memory_of_node

Lines = list[tuple[int, str]]  # number and text
_KEYWORD = re.compile(r"([A-Za-z]\w*)\s*(:?)\s*(.*)")
_NEEDED = ("TYPE", "DIMENSION", "EDGE_WEIGHT_TYPE", "EDGE_WEIGHT_FORMAT")
_RADIUS = 6378.388  # kilometres, of the idealised earth of GEO distances
_PI = 3.141592  # as TSPLIB has it


@dataclass(frozen=True)
class Tour:
    """A symmetric or asymmetric problem, as an objective.

    Called with rows of its `space`, shape (m, n), it returns the lengths of the closed tours.
    """

    name: str
    #: shape (n, n), float64
    distances: Rows

    @property
    def space(self) -> Space:
        """The permutations of the cities, which count from 0 in the order of the file."""
        return Space(Permutation(len(self.distances)))

    def __call__(self, rows: Rows) -> Rows:
        """Return the lengths of tours."""
        tours = self.space.decode_batch(rows)
        return self.distances[tours, np.roll(tours, -1, axis=1)].sum(axis=1)


def read_tsplib(path: str | Path) -> Tour:
    """Read a ``.tsp`` or ``.atsp`` file, which may be compressed by gzip.

    The edge weights are EUC, MAN or MAX in 2D or 3D, CEIL_2D, ATT, GEO, or EXPLICIT in any format.

    Raises
    ------
    DataError
        If the file cannot be read, is incomplete, or has another kind of problem.
    ConfigError
        If the distances, 8 n^2 bytes, do not fit into memory. If they fit once, but not for each
        rank of the node, that is only a warning.
    """
    path = Path(path).expanduser()
    text = _text(path)
    try:
        header, sections = _split(text)
        n, kind = _dimension(header, sections), header["EDGE_WEIGHT_TYPE"]
        if kind == "EXPLICIT":
            form = header.get("EDGE_WEIGHT_FORMAT", "FULL_MATRIX")
            numbers = _matrix(sections["EDGE_WEIGHT_SECTION"], n, form)
        elif kind in _DISTANCES:
            numbers = _cities(sections["NODE_COORD_SECTION"], n, 3 if "3D" in kind else 2)
        else:
            known = ", ".join(_DISTANCES)
            raise ValueError(f"EDGE_WEIGHT_TYPE must be {known} or EXPLICIT, got {kind!r}")
    except KeyError as error:
        raise DataError(f"{path} is not a valid TSPLIB file: it has no {error}") from None
    except ValueError as error:
        raise DataError(f"{path} is not a valid TSPLIB file: {error}") from None
    distances = numbers
    check_memory_of_node(8 * n * n, f"{path}, with {n:,} cities,", "use a solver such as LKH")
    if kind != "EXPLICIT":
        rows = (_DISTANCES[kind](numbers, city) for city in numbers)
        distances = np.fromiter(rows, np.dtype((np.float64, n)), n)
    np.fill_diagonal(distances, 0)
    return Tour(header.get("NAME", path.stem), distances)


def _text(path: Path) -> str:
    nfs.refresh(path)
    try:
        if (size := path.stat().st_size) > 1 << 20:
            check_memory(10 * size, str(path), "check that it is a TSPLIB file")
        data = path.read_bytes()
        if data.startswith(b"\x1f\x8b"):
            data = gzip.decompress(data)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"cannot read {path}: {getattr(error, 'strerror', '') or error}") from None
    # Other encodings differ only in names and comments.
    return decode(data, path, errors="replace").removeprefix("\ufeff").rstrip("\x1a")


def _split(text: str) -> tuple[dict[str, str], dict[str, Lines]]:
    """Return the header, and the lines of each section."""
    header: dict[str, str] = {}
    sections: dict[str, Lines] = {}
    lines: Lines = []  # those before the first section are free text
    for number, whole in enumerate(text.splitlines(), 1):
        line = whole.partition("#")[0].strip()
        found = _KEYWORD.fullmatch(line)
        key, colon, value = (found[1].upper(), found[2], found[3]) if found else ("", "", "")
        if key in ("EOF", "END") or key.endswith("_SECTION"):
            lines = sections.setdefault(key, [])
            lines += [(number, value)] if value else []
        elif key in _NEEDED and value:
            word = value.split()[0].upper()  # TSPLIB itself has "TYPE: TSP (M.~Hofmeister)"
            if header.setdefault(key, word) != word:
                raise ValueError(f"line {number} has a second {key}; keep one problem per file")
        elif colon:
            header[key] = value
        elif line:
            lines.append((number, line))
    return header, sections


def _dimension(header: dict[str, str], sections: dict[str, Lines]) -> int:
    """Return the number of cities, if the problem is a shortest tour without further conditions."""
    if header.get("TYPE", "TSP") not in ("TSP", "ATSP", "STSP"):
        raise ValueError(f"TYPE must be TSP or ATSP, got {header['TYPE']!r}")
    if any(line != "-1" for _, line in sections.get("FIXED_EDGES_SECTION", [])):
        raise ValueError("fixed edges are not supported; remove the FIXED_EDGES_SECTION")
    given = header["DIMENSION"]
    if not given.isdecimal() or int(given) < 2:
        raise ValueError(f"DIMENSION must be a whole number of at least 2, got {given!r}")
    return int(given)


def _numbers(number: int, line: str) -> list[float]:
    values = []
    for word in line.replace("\N{MINUS SIGN}", "-").split():
        try:
            values.append(float(word))
        except ValueError:
            values.append(math.nan)
        if math.isnan(values[-1]):
            raise ValueError(
                f"line {number} has {word[:40]!r}; write numbers such as 1234.5, with a decimal "
                "point and with spaces between them"
            )
    return values


def _cities(lines: Lines, n: int, axes: int) -> Rows:
    """Return the coordinates, shape (n, axes)."""
    cities: dict[float, list[float]] = {}
    for number, line in lines:
        if line == "-1":  # ends other sections, and by habit this one
            continue
        city, *place = _numbers(number, line)
        if len(place) != axes or max(map(abs, place)) > 1e150:
            raise ValueError(
                f"line {number} must have a city's number and {axes} finite coordinates, "
                f"got {line[:80]!r}"
            )
        if city in cities:
            raise ValueError(f"line {number} repeats city {city:g}; remove or renumber it")
        cities[city] = place
    if len(cities) != n:
        raise ValueError(f"it has {len(cities)} cities, but its DIMENSION is {n}")
    return np.array(list(cities.values()))


def _matrix(lines: Lines, n: int, form: str) -> Rows:
    """Return a matrix from all its entries, or from those of one triangle."""
    triangle = re.fullmatch(r"(UPPER|LOWER)(_DIAG)?_(ROW|COL)", form)
    if triangle is None and form != "FULL_MATRIX":
        raise ValueError(
            f"EDGE_WEIGHT_FORMAT must be FULL_MATRIX or a triangle such as UPPER_ROW, got {form!r}"
        )
    weights = np.array([weight for line in lines for weight in _numbers(*line)])
    count = n * n if triangle is None else n * (n + 1 if triangle[2] else n - 1) // 2
    if len(weights) != count:
        raise ValueError(f"it has {len(weights)} edge weights, expected {count} for {form}")
    if triangle is None:
        return weights.reshape(n, n)
    skip = 0 if triangle[2] else 1
    # An upper triangle by columns has the order of a lower one by rows.
    upper = (triangle[1] == "UPPER") == (triangle[3] == "ROW")
    rows, columns = np.triu_indices(n, skip) if upper else np.tril_indices(n, -skip)
    distances = np.zeros((n, n))
    distances[rows, columns] = distances[columns, rows] = weights
    return distances


def _norm(order: float) -> Callable[[Rows, Rows], Rows]:
    return lambda cities, city: np.floor(np.linalg.norm(cities - city, order, axis=1) + 0.5)


def _radians(values: Rows) -> Rows:
    """Convert degrees and minutes, written as DDD.MM."""
    degrees = np.trunc(values)
    return _PI * (degrees + 5.0 * (values - degrees) / 3.0) / 180.0


def _great_circle(cities: Rows, city: Rows) -> Rows:
    (latitudes, longitudes), (latitude, longitude) = _radians(cities).T, _radians(city)
    q1 = np.cos(longitudes - longitude)
    q2, q3 = np.cos(latitudes - latitude), np.cos(latitudes + latitude)
    inner = np.clip(0.5 * ((1.0 + q1) * q2 - (1.0 - q1) * q3), -1.0, 1.0)
    return np.floor(_RADIUS * np.arccos(inner) + 1.0)


# From all cities to one.
_DISTANCES: dict[str, Callable[[Rows, Rows], Rows]] = {
    "EUC_2D": _norm(2),
    "EUC_3D": _norm(2),
    "MAN_2D": _norm(1),
    "MAN_3D": _norm(1),
    "MAX_2D": _norm(math.inf),
    "MAX_3D": _norm(math.inf),
    "CEIL_2D": lambda cities, city: np.ceil(np.linalg.norm(cities - city, axis=1)),
    "ATT": lambda cities, city: np.ceil(np.sqrt(((cities - city) ** 2).sum(axis=1) / 10.0)),
    "GEO": _great_circle,
}
