"""The evaluations in the result of `minimize`, and such a result as `earlier` of the next search.

A result becomes a temporary table, so that the rules and checks of a file apply to it.
"""

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc._util.csv_lines import csv_text
from paropt_hpc.comm import Communicator
from paropt_hpc.comm.json_values import broadcast_json
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.history.csv_cells import Choices
from paropt_hpc.metaheuristics.history.latest_evaluations import LatestEvaluations
from paropt_hpc.metaheuristics.history.record import Columns
from paropt_hpc.metaheuristics.objectives.host_values import on_host
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.space import Categorical, Rows, Space

Result = Mapping[str, Any]


def evaluation_arrays(
    latest: LatestEvaluations, function: UserFunction, comm: Communicator
) -> dict[str, Any]:
    """Return rank 0's ``evaluations`` for a result, with rows in place of points; collective."""
    lines = latest.lines
    count = int(comm.gather_scalars(len(lines))[0])
    comm.broadcast(lines := np.empty((count, lines.shape[1])) if comm.rank else lines)
    x, values = np.hsplit(lines, [function.space.dimension])
    fun = (values[:, 0] if function.outputs == 1 else values[:, : function.outputs]).copy()
    if not function.is_constrained:
        return {"x": x, "fun": fun}
    violation = values[:, -1].copy()
    if function.skips:
        fun[violation > 0] = np.nan
    return {"x": x, "fun": fun, "violation": violation}


def with_points(arrays: Result, function: UserFunction) -> dict[str, Any]:
    """Decode the rows of `evaluation_arrays`. Each rank does, since a choice may not be pickled."""
    decode = function.space.vectors if function.takes_vectors else function.space.decode_batch
    return {**arrays, "x": decode(arrays["x"])}


def split_earlier(earlier: Any) -> tuple[list[str], list[Result]]:
    """Return the paths and the results in the argument `earlier`."""
    is_one = isinstance(earlier, str | os.PathLike | Mapping) or not np.iterable(earlier)
    paths, results = [], []
    for one in () if earlier is None else [earlier] if is_one else earlier:
        if isinstance(one, str | os.PathLike):
            paths.append(os.fspath(one))
        elif isinstance(one, Mapping) and {"x", "fun"} <= one.keys():
            results.append(one)
        else:
            raise ConfigError(
                "earlier must be a run folder, a CSV file, a result of minimize, a dict with the "
                f"arrays 'x' and 'fun', or a list of these, got {str(one)[:80]}"
            )
    return paths, results


@contextmanager
def as_tables(results: Sequence[Result], space: Space, comm: Communicator) -> Iterator[list[str]]:
    """Yield the paths of tables with rank 0's results, which only that rank reads; collective."""
    paths = []
    with ExitStack() as held:
        with comm.raise_on_all_ranks():
            if comm.rank == 0 and results:
                folder = held.enter_context(tempfile.TemporaryDirectory(prefix="paropt-"))
                for number, result in enumerate(results, 1):
                    paths.append(path := Path(folder, f"earlier-result-{number}.csv"))
                    path.write_bytes(_table(result, space).encode(errors="replace"))
        yield broadcast_json(comm, [*map(str, paths)])


def _table(result: Result, space: Space) -> str:
    parts = [_columns(result, space)]
    if "evaluations" in result:  # polishing, or the limit, may have left the best points out
        evaluations = _columns(result["evaluations"], space)
        parts[0]["violation"] = [result.get("maxcv", 0.0)] * len(next(iter(parts[0].values())))
        parts.insert(0, evaluations)
    names = [*parts[0]]
    rows = [row for part in parts for row in zip(*map(part.__getitem__, names), strict=True)]
    return csv_text([names, *dict.fromkeys(rows)])


def _columns(result: Result, space: Space) -> dict[str, list[Any]]:
    """Return the cells by column, for one point or for arrays of them."""
    try:
        fun = np.asarray(on_host(result["fun"]), np.float64)
        values = fun.reshape(len(fun), -1) if fun.size and fun.ndim else fun.reshape(-1, 1)
        x = _by_name(on_host(result["x"]), space, is_single=not fun.ndim)
        columns = _point_columns(x, space, values)
        names = [f"value_{i + 1}" for i in range(values.shape[1])]
        columns |= dict(zip(names if names[1:] else ["value"], values.T.tolist(), strict=True))
        if "violation" in result:
            columns["violation"] = np.reshape(on_host(result["violation"]), len(values)).tolist()
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"in earlier, x must have a point of {space.dimension} variables for each value of "
            f"fun: {error}"
        ) from None
    return columns


def _by_name(x: Any, space: Space, *, is_single: bool) -> dict[str, Any]:
    """Return for each variable its values at all points."""
    x = [x] if is_single else x
    if isinstance(x, list) and x and isinstance(x[0], Mapping):
        return {name: [point[name] for point in x] for name in x[0]}
    if isinstance(x, Mapping):
        return dict(x)
    if not space.named:
        return {"": x}
    if not len(x):
        return {name: [] for name in space.names}
    columns = np.reshape(x, (len(x), -1)).T
    if {*space.names} != {f"x{i}" for i in range(len(space.names))}:
        raise ValueError(f"it lacks their names, {', '.join(space.names)[:200]}")
    if len(columns) != len(space.names):
        raise ValueError(f"it has {len(columns)}")
    return {f"x{i}": column for i, column in enumerate(columns)}


def _point_columns(x: Mapping[str, Any], space: Space, values: Rows) -> dict[str, list[Any]]:
    own = Columns(space, values.shape[1], "violation" in x).own
    columns = {}
    for name, entries in x.items():
        if len(entries) != len(values):
            raise ValueError(f"there are {len(entries)} points and {len(values)} values")
        column = f"space.{name}" if name in own else name
        if isinstance(variable := space.variables.get(name), Categorical):
            cells = dict(
                zip(map(str, variable.choices), Choices(variable.choices).cells, strict=True)
            )
            columns[column or "x"] = [cells.get(str(one), str(one)) for one in entries]
        elif (array := np.asarray(entries)).ndim > 1:
            for i, part in enumerate(array.reshape(len(array), array[0].size).T.tolist()):
                columns[f"{name}[{i}]" if name else f"x{i}"] = part
        else:
            columns[column or "x"] = array.tolist()
    return columns
