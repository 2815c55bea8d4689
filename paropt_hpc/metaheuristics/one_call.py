"""`minimize`: a search in one call, as in SciPy."""

import logging
import math
import os
import re
import zlib
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import nullcontext
from dataclasses import fields
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator, world
from paropt_hpc.errors import ConfigError, EvaluationError, on_every_rank
from paropt_hpc.metaheuristics.config import SearchConfig
from paropt_hpc.metaheuristics.minimise import search
from paropt_hpc.metaheuristics.objectives.evaluation import Scalar
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.space import Categorical, Fixed, Integer, Real, Rows, Space, Variable
from paropt_hpc.metaheuristics.variable_config import VariableConfig, guess_row
from paropt_hpc.runs import check_agreement
from paropt_hpc.settings import validate

__all__ = ["OptimizeResult", "minimize"]

_log = logging.getLogger(__name__)
_PER_VARIABLE = 1000  # evaluations by default
_MESSAGES = {
    "evaluations": "the budget of evaluations is spent",
    "target": "the target is reached",
    "convergence": "the algorithm has converged",
    "exhausted": "all points have been evaluated",
}

PathLike = str | os.PathLike[str]


class OptimizeResult(dict[str, Any]):
    """The result of `minimize`: a dict whose entries are also attributes, as in SciPy.

    Attributes
    ----------
    x : ndarray or dict
        The best point, as the function gets it.
    fun : float
        Its value; a mean if the function is noisy.
    error : float or None
        The standard error of that mean.
    nfev, nit : int
        Calls of the function on all ranks together, and generations.
    success : bool
        True; a search without any value raises.
    message, method : str
        Why the search has ended, and its algorithm.
    failures : dict of str to int
        Failed calls by cause.
    """

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


def minimize(
    f: Callable[..., Any],
    bounds: Any,
    x0: Any = None,
    evaluations: int | None = None,
    method: str = "auto",
    seed: int | np.random.Generator | None = 0,
    *,
    args: Any = (),
    options: Mapping[str, Any] | None = None,
    target: float | None = None,
    maximize: bool = False,
    noisy: bool = False,
    earlier: PathLike | Sequence[PathLike] = (),
    folder: PathLike | None = None,
    resume: bool = False,
    comm: Communicator | None = None,
) -> OptimizeResult:
    """Minimise a function within bounds, without gradients.

    Under ``mpiexec`` all ranks call it, share the evaluations, and get the same result.

    Parameters
    ----------
    f : callable
        ``f(x, *args)`` returns a number. A call that raises or returns NaN ranks behind all others.
    bounds : sequence, scipy.optimize.Bounds, mapping or Space
        For each variable ``(low, high)``, a variable such as ``Real(1e-6, 1, log=True)``, a range,
        texts to choose from, or a fixed value. x is a vector, or a dict if they have names.
    x0 : array_like or mapping, optional
        A starting guess, which is evaluated first.
    evaluations : int, optional
        The most calls of `f`; default: 1,000 for each variable.
    method : str
        An algorithm or a sampler. ``auto`` takes a population algorithm, whose result is the same
        on any number of ranks.
    seed : int or numpy.random.Generator, optional
        The same seed gives the same result; None is 0.
    args : tuple
        Further arguments of `f`.
    options : mapping, optional
        Of the method, such as ``{"population": 50}``.
    target : float, optional
        End at this value or a better one.
    maximize : bool
        Search for the largest value.
    noisy : bool
        Whether `f` is random. Then the best points are repeated, and the result is a mean.
    earlier : path or sequence of paths
        Run folders or CSV files with results to start from. Without names the columns are ``x0``,
        ``x1`` and so on, and ``value``.
    folder : path, optional
        A run folder for the table of evaluations and checkpoints; default: nothing is written.
    resume : bool
        Continue the search in `folder`. If its budget has cut a generation short, it then takes
        another way than a single longer search.
    comm : Communicator, optional
        The ranks that search together; default: all.

    Raises
    ------
    ConfigError, DataError, StoppedError
        On every rank.
    EvaluationError
        On every rank, if no call has returned a value.
    """
    with world() if comm is None else nullcontext(comm) as ranks:
        with ranks.raise_on_all_ranks():
            if resume and folder is None:
                raise ConfigError("resume needs the folder of the search")
            if isinstance(seed, np.random.Generator):
                seed = int(seed.integers(1 << 62))
            space, point = _space(bounds)
            function = _Function(f, args if isinstance(args, tuple) else (args,), point)
            guess = None if x0 is None else guess_row(space, x0, "x0")
            paths = [earlier] if isinstance(earlier, str | os.PathLike) else earlier
            settings = {
                "objective": {"function": _name(f), "maximize": maximize, "noisy": noisy},
                "space": {name: _settings(space, name) for name in space.names},
                "algorithm": {**_plain(dict(options or {})), "name": method},
                "budget": {"evaluations": _budget(evaluations, space), "target": _plain(target)},
                "run": {
                    "dir": None if folder is None else os.fspath(folder),
                    "seed": _plain(seed or 0),
                    "resume": resume,
                    "earlier": [os.fspath(path) for path in paths],
                },
            }
            config = validate(SearchConfig, settings, "minimize").resolved(samplers=False)
        check_agreement(ranks, {"x0": _plain(guess)})
        outcome = function.search(config, ranks, space, guess)
    return _result(outcome, point, str(config.algorithm.name))


class _Function:
    """The user's function, called with rows."""

    def __init__(
        self, f: Callable[..., Any], args: tuple[Any, ...], point: Callable[[Rows], Any]
    ) -> None:
        if not callable(f):
            raise TypeError(f"f must be callable, got {type(f).__name__}")
        self._f, self._args, self._point = f, args, point
        self._first_error: Exception | None = None

    def __call__(self, row: Rows) -> Any:
        try:
            return self._f(self._point(row), *self._args)
        except Exception as error:
            self._first_error = self._first_error or error
            raise

    def search(
        self, config: SearchConfig, comm: Communicator, space: Space, guess: Rows | None
    ) -> Outcome:
        """Return an outcome with a best point, or raise with the function's first traceback."""
        # Not repeatable: no two ranks call it for the same point, however cheap it is.
        given = Scalar(self, repeatable=False), space, guess
        data = self._args, getattr(self._f, "args", ()), getattr(self._f, "keywords", {})
        facts = {"args (their checksum)": _checksum(data)} if config.folder else {}
        try:
            outcome, _ = search(config, comm, facts=facts, given=given)
        except EvaluationError as error:
            raise error from self._first_error
        if outcome.best_x is None:
            text = f"no evaluation has returned a value: {_failures(outcome)}"
            raise on_every_rank(EvaluationError(text)) from self._first_error
        if outcome.failures and comm.rank == 0:
            _log.warning("some evaluations have failed: %s", _failures(outcome))
        return outcome


def _checksum(data: Any) -> int:
    """Return a checksum of numbers, texts and arrays; of other objects only the type counts."""
    if isinstance(data, np.ndarray | np.generic) and data.dtype != object:
        return zlib.crc32(data.tobytes())
    if isinstance(data, dict | list | tuple):
        data = str([_checksum(one) for one in (data.items() if isinstance(data, dict) else data)])
    return zlib.crc32(ascii(data if isinstance(data, str | int | float) else type(data)).encode())


def _result(outcome: Outcome, point: Callable[[Rows], Any], method: str) -> OptimizeResult:
    assert outcome.best_x is not None
    return OptimizeResult(
        x=point(outcome.best_x),
        fun=outcome.best_f,
        error=None if outcome.errors is None else float(outcome.errors[0, 0]),
        nfev=outcome.evaluations - outcome.reused,
        nit=outcome.generations,
        success=True,
        message=_MESSAGES[outcome.reason],
        method=method,
        failures=outcome.failures,
    )


def _failures(outcome: Outcome) -> str:
    counts = outcome.failures.items()
    return ", ".join(f"{n} {kind} ({outcome.causes.get(kind, 'earlier')})" for kind, n in counts)


def _space(bounds: Any) -> tuple[Space, Callable[[Rows], Any]]:
    """Return the space, and what turns its rows into the argument of the function."""
    if isinstance(bounds, Mapping):
        bounds = Space({name: _variable(one, name) for name, one in bounds.items()})
    elif isinstance(bounds, Variable):
        bounds = Space(bounds)
    if isinstance(bounds, Space):
        return bounds, bounds.decode
    if hasattr(bounds, "lb") and hasattr(bounds, "ub"):
        bounds = np.column_stack(np.broadcast_arrays(bounds.lb, bounds.ub))
    listed = enumerate(bounds if np.iterable(bounds) else ())
    variables = {f"x{i}": _variable(one, i) for i, one in listed}
    if all(isinstance(one, Fixed) for one in variables.values()):
        raise ConfigError(
            "bounds must be a list of pairs (low, high), at least one with low < high, such as "
            f"[(0, 1), (-5, 5)], got {bounds!r}; a starting guess is x0"
        )
    if any(isinstance(one, Categorical) for one in variables.values()):
        raise ConfigError("a vector cannot hold choices; give bounds as a dict of named variables")
    space = Space(variables)
    return space, space.vectors


def _variable(given: Any, name: object) -> Variable | Fixed:
    if isinstance(given, Variable | Fixed):
        return given
    if isinstance(given, str) or not np.iterable(given):
        return Fixed(given)
    if isinstance(given, Mapping):
        return validate(VariableConfig, dict(given), f"bounds[{name!r}]").build(str(name))
    if isinstance(given, range) and given:
        (first, last), step = sorted((given[0], given[-1])), abs(given.step)
        return (
            Integer(first, last, step=step if step > 1 else None) if first < last else Fixed(first)
        )
    if isinstance(given, Set):  # its order differs between processes
        return Categorical(sorted(given, key=str))
    values = list(given)
    if values and all(isinstance(one, str | bool) for one in values):
        return Categorical(values) if len(values) > 1 else Fixed(values[0])
    try:
        low, high = map(float, values)
        return Fixed(low) if low == high and math.isfinite(low) else Real(low, high)
    except (TypeError, ValueError):
        raise ConfigError(
            f"bounds[{name!r}] must be finite numbers (low, high) with low <= high, or a variable "
            f"such as Integer(1, 9) or Categorical([1, 2, 4]), got {given!r}"
        ) from None


def _budget(evaluations: float | None, space: Space) -> Any:
    if evaluations is None:
        return _PER_VARIABLE * space.dimension
    whole = isinstance(evaluations, float) and evaluations.is_integer()
    return int(evaluations) if whole else _plain(evaluations)


def _name(f: Callable[..., Any]) -> str:
    f = getattr(f, "func", f)  # of functools.partial
    named = f if hasattr(f, "__qualname__") else type(f)
    return f"{getattr(named, '__module__', '')}:{named.__qualname__}"


def _settings(space: Space, name: str) -> dict[str, Any]:
    """Return a variable as a table of settings, which the run folder keeps."""
    if name in space.fixed:
        return {"value": _plain(space.fixed[name], "None")}
    variable = space.variables[name]
    own = {field.name: _plain(getattr(variable, field.name)) for field in fields(variable)}
    return {"kind": variable.kind, **own}


def _plain(value: Any, none: str | None = None) -> Any:
    """Return a value as settings hold it; an object as text that is the same on all ranks."""
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    if isinstance(value, dict):
        return {str(key): _plain(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(one, "None") for one in value]
    if value is None:
        return none
    return value if isinstance(value, str | int | float) else re.sub(r" at 0x\w+", "", str(value))
