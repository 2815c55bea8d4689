"""`minimize`: a search in one call, as in SciPy."""

import logging
import math
import os
import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from paropt_hpc.comm import Communicator, world
from paropt_hpc.errors import ConfigError, EvaluationError, on_every_rank
from paropt_hpc.metaheuristics.bounds import space_of, warn_of_other_readings
from paropt_hpc.metaheuristics.callbacks import Callbacks
from paropt_hpc.metaheuristics.config import SearchConfig, load_saved
from paropt_hpc.metaheuristics.minimise import search
from paropt_hpc.metaheuristics.objectives.evaluation import Status
from paropt_hpc.metaheuristics.polishing import polished
from paropt_hpc.metaheuristics.progress import Outcome, Standing
from paropt_hpc.metaheuristics.scipy_constraints import SciPyConstraints
from paropt_hpc.metaheuristics.space import Rows, Space
from paropt_hpc.metaheuristics.table import has_values
from paropt_hpc.metaheuristics.user_function import UserFunction
from paropt_hpc.metaheuristics.variable_config import guess_row
from paropt_hpc.runs import check_agreement
from paropt_hpc.settings import validate

__all__ = ["OptimizeResult", "minimize"]

_log = logging.getLogger(__name__)
_PER_VARIABLE = 1000  # evaluations by default
_MEMBERS = 15  # for each variable, in a generation of SciPy
_MAX_DETECTED = 5  # objectives; more values are rather residuals that should have been summed
_SHAPE = Status.SHAPE.label
_MESSAGES = {
    "generations": "maxiter generations have run",
    "callback": "callback function requested stop early",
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
        The best point, as the function gets it. With several objectives the n points of the Pareto
        front: an array of n rows, or a list of dicts.
    fun : float or ndarray
        Its value, or shape (n, objectives); a mean if the function is noisy. Infinite if no point
        is feasible.
    error : float, ndarray or None
        The standard error of that mean.
    nfev, nit : int
        Calls of the function on all ranks together, and generations.
    success : bool
        False if no point is feasible, all have the same value, or `callback` has ended the search.
        A search without any value raises.
    message, method : str
        Why the search has ended, and its algorithm.
    failures : dict of str to int
        Failed calls by cause.
    constr, constr_violation, maxcv
        With `constraints`: by how much `x` violates each, and the largest of these.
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
    maximize: bool | Sequence[bool] = False,
    noisy: bool = False,
    earlier: PathLike | Sequence[PathLike] = (),
    folder: PathLike | None = None,
    resume: bool = False,
    comm: Communicator | None = None,
    outputs: int | None = None,
    constraints: Any = (),
    integrality: Any = None,
    callback: Callable[..., Any] | None = None,
    rng: int | np.random.Generator | None = None,
    workers: int | Callable[..., Any] = 1,
    vectorized: bool = False,
    updating: str = "deferred",
    polish: bool | Callable[..., Any] | None = None,
    maxiter: int | None = None,
    popsize: int | None = None,
    tol: float | None = None,
    atol: float | None = None,
    disp: bool = False,
) -> OptimizeResult:
    """Minimise a function within bounds, without gradients.

    Under ``mpiexec`` all ranks call it, share the evaluations, and get the same result. The
    parameters from `constraints` on are those of `scipy.optimize.differential_evolution`.

    Parameters
    ----------
    f : callable
        ``f(x, *args)`` returns a number, or one for each objective. A call that raises or returns
        NaN ranks behind all others.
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
    maximize : bool or sequence of bool
        Search for the largest value, of all objectives or of each.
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
    outputs : int, optional
        The number of objectives. By default the first generation shows it, if it is at most 5, and
        the search then starts anew.
    constraints : LinearConstraint, NonlinearConstraint, Bounds, or a sequence of them
        `f` is not called where one is violated; such a point uses the budget, and has the value 0
        in the table. An equality holds within 1e-6.
    integrality : bool or sequence of bool, optional
        Which variables take only the integers within their bounds.
    callback : callable, optional
        ``callback(intermediate_result)`` or ``callback(x, convergence)``, on rank 0 after each
        generation, or each evaluation of a sampler. It ends the search on all ranks by returning
        True or raising StopIteration.
    rng : int or numpy.random.Generator, optional
        Another name of `seed`.
    workers : int or callable
        Processes that share the evaluations of each rank, -1 for one on each core; or a function
        like `map`.
    vectorized : bool
        `f` and the constraints take x of shape (n, m), and return m values. Not with `workers`.
    updating : {"deferred", "immediate"}
        A population is always updated once a generation, so that its points can run in parallel.
    polish : bool or callable, optional
        Leave a tenth of the budget to `scipy.optimize.minimize`, or to a function like it, which
        improves the best point on rank 0. Default: only if there are equality constraints.
    maxiter, popsize : int, optional
        The most generations, and members for each variable. Without `evaluations`, the budget is
        what SciPy would spend on them.
    tol, atol : float, optional
        End when the values of a generation have a standard deviation of at most
        ``atol + tol * abs(mean)``. Default: spend the budget.
    disp : bool
        Print the best value of each generation.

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
            if updating not in ("immediate", "deferred"):
                raise ConfigError(f"updating must be immediate or deferred, got {updating!r}")
            if ranks.rank == 0:
                warn_of_other_readings(bounds, integrality)
            space, takes_vectors = space_of(bounds, integrality)
            options = _plain(dict(options or {}))
            function = UserFunction(
                f, args if isinstance(args, tuple) else (args,), space, takes_vectors,
                SciPyConstraints(constraints, space),
                vectorized=vectorized and workers == 1,
                skips=options.get("constraints") != "penalty",
            )  # fmt: skip
            if popsize is not None:
                options = {"population": max(5, _plain(popsize) * space.dimension)} | options
            if evaluations is None and maxiter is not None:
                evaluations = (maxiter + 1) * options.get("population", _MEMBERS * space.dimension)
            paths = [earlier] if isinstance(earlier, str | os.PathLike) else earlier
            settings = {
                "objective": {
                    "function": _name(f), "maximize": _plain(maximize), "noisy": noisy,
                    "constrained": bool(function.constraints),
                },
                "space": {name: _settings(space, name) for name in space.names},
                "algorithm": {**options, "name": method},
                "budget": {
                    "evaluations": _budget(evaluations, space), "target": _plain(target),
                    "generations": _plain(maxiter),
                },
                "run": {
                    "dir": None if folder is None else os.fspath(folder),
                    "seed": _seed(seed if rng is None else rng),
                    "resume": resume,
                    "earlier": [os.fspath(path) for path in paths],
                },
            }  # fmt: skip
            guess = None if x0 is None else guess_row(space, x0, "x0")
            outputs = outputs or _known_outputs(settings)
            describe = partial(_described, function)
            watch = Callbacks(describe, callback, disp, tol, atol, doubts_outputs=outputs is None)
        check_agreement(ranks, {"x0": _plain(guess), "outputs": outputs})
        call = _Call(function, settings, guess, workers, watch, ranks)
        return call.result(outputs or 1 + (method == "nsga2"), polish)


@dataclass
class _Call:
    """The searches of one call of `minimize`; all methods are collective."""

    function: UserFunction
    settings: dict[str, Any]
    guess: Rows | None
    workers: Any
    watch: Callbacks
    comm: Communicator
    _wasted: int = 0  # evaluations that have shown how many objectives there are

    def result(self, outputs: int, polish: Any) -> OptimizeResult:
        """Search, and search anew if the function has another number of objectives."""
        function = self.function
        if polish is None:  # a search finds points on an equality, but hardly the best one
            polish = function.constraints.has_equalities and outputs == 1 and not self._is_noisy
        config, outcome = self._search(outputs, polish)
        returned = _returned(outcome, function) or outputs
        if (
            outcome.reason == "shape"
            and returned <= _MAX_DETECTED
            and outcome.evaluations < self._budget
        ):
            self._wasted, self.watch.doubts_outputs = outcome.evaluations - outcome.reused, False
            self.settings["run"] |= {"resume": False, "overwrite": True}
            config, outcome = self._search(returned, polish and returned == 1)
        self._check(outcome)
        if polish and outcome.front is None and outcome.reason != "target":
            calls = self._budget - outcome.evaluations + outcome.reused
            method, sign = (
                polish if callable(polish) else None,
                config.columns(function.space).signs[0],
            )
            outcome = polished(outcome, function, method, self.comm, calls=calls, sign=float(sign))
        if outcome.fault is not None and self.comm.rank == 0:
            _log.warning("%s", outcome.fault)
        skipped = int(self.comm.gather_scalars(function.skipped).sum())
        nfev = outcome.evaluations - outcome.reused + self._wasted - skipped
        with self.comm.raise_on_all_ranks():
            found = _described(function, outcome) | _ending(outcome)
        return OptimizeResult(found, nfev=nfev, method=str(config.algorithm.name))

    @property
    def _budget(self) -> int:
        return int(self.settings["budget"]["evaluations"] - self._wasted)

    @property
    def _is_noisy(self) -> bool:
        return bool(self.settings["objective"]["noisy"])

    def _search(self, outputs: int, polish: Any) -> tuple[SearchConfig, Outcome]:
        function, settings = self.function, deepcopy(self.settings)
        function.outputs = settings["objective"]["outputs"] = outputs
        with ExitStack() as held:
            with self.comm.raise_on_all_ranks():
                if polish and (outputs > 1 or self._is_noisy):
                    raise ConfigError("polish needs one objective without noise; remove it")
                validate(SearchConfig, settings, "minimize")  # before the budget is divided
                settings["budget"]["evaluations"] = self._budget - bool(polish) * (
                    self._budget // 10
                )
                config = validate(SearchConfig, settings, "minimize").resolved(samplers=False)
                given = (
                    held.enter_context(function.objective(self.workers)),
                    function.space,
                    self.guess,
                )
            facts = _facts(function) if config.folder else {}
            try:
                return config, search(
                    config, self.comm, facts=facts, given=given, watch=self.watch
                )[0]
            except EvaluationError as error:
                raise error from function.first_error

    def _check(self, outcome: Outcome) -> None:
        """Raise with the function's first traceback if no call has returned a value."""
        misshapen = outcome.reason == "shape" or (
            outcome.best_violation and outcome.failures.get(_SHAPE)
        )
        if not outcome.has_values or misshapen:
            remedy = "; for several objectives set outputs" * (_SHAPE in outcome.failures)
            text = f"no evaluation has returned a value: {_failures(outcome)}{remedy}"
            raise on_every_rank(EvaluationError(text)) from self.function.first_error
        if outcome.failures and self.comm.rank == 0:
            _log.warning("some evaluations have failed: %s", _failures(outcome))


def _known_outputs(settings: dict[str, Any]) -> int | None:
    """Return the number of objectives if it follows from `maximize`, or from a resumed search."""
    maximize, run = settings["objective"]["maximize"], settings["run"]
    if isinstance(maximize, list):
        return len(maximize)
    if run["resume"] and has_values(folder := Path(run["dir"]).expanduser()):
        with suppress(ConfigError):  # the search reports it
            return load_saved(folder).objective.outputs
    return None


def _returned(outcome: Outcome, function: UserFunction) -> int | None:
    """Return how many values the function has returned in place of the expected number."""
    found = re.match(r"returned shape \((\d*),?\)", outcome.causes.get(_SHAPE, ""))
    return int(found[1] or 1) - bool(function.constraints) if found else None


def _facts(function: UserFunction) -> dict[str, int]:
    """Return what must not change when the search is resumed, besides its settings."""
    data = function.args, getattr(function.f, "args", ()), getattr(function.f, "keywords", {})
    facts = {"args (their checksum)": _checksum(data)}
    if function.constraints:
        facts["constraints (their checksum)"] = _checksum(function.constraints.facts)
    return facts


def _seed(seed: Any) -> Any:
    if isinstance(seed, np.random.RandomState):
        return int(seed.randint(1 << 31))
    return (
        int(seed.integers(1 << 62)) if isinstance(seed, np.random.Generator) else _plain(seed or 0)
    )


def _described(function: UserFunction, found: Outcome | Standing) -> OptimizeResult:
    """Return the best point or the front, and during the search also the population."""

    def points(rows: Rows) -> Any:
        listed = [*map(function.point, rows)]
        return listed if function.space.named and not function.takes_vectors else np.array(listed)

    if found.front is not None:
        result = OptimizeResult(x=points(found.front[0]), fun=found.front[1])
    else:
        assert found.best_x is not None
        result = OptimizeResult(x=function.point(found.best_x), fun=found.best_f)
        if function.constraints:
            excesses = function.excesses(found.best_x)
            worst = max(float(one.max(initial=0)) for one in excesses)
            result |= {"constr": excesses, "constr_violation": worst, "maxcv": worst}
        if found.best_violation and function.skips:
            result["fun"] = math.inf
    if isinstance(found, Standing):
        result |= {"nit": found.generation or found.evaluations, "nfev": found.evaluations}
        result |= {"success": found.is_feasible, "message": "in progress"}
        if found.population is not None:
            result["population"] = points(found.population[0])
            result["population_energies"] = found.population[1]
    return result


def _ending(outcome: Outcome) -> dict[str, Any]:
    errors = outcome.errors
    return {
        "error": errors if errors is None or outcome.front is not None else float(errors[0, 0]),
        "nit": outcome.generations,
        "success": outcome.fault is None and outcome.reason != "callback",
        "message": outcome.fault or _MESSAGES[outcome.reason],
        "failures": outcome.failures,
    }


def _checksum(data: Any) -> int:
    """Return a checksum of numbers, texts and arrays; of other objects only the type counts."""
    if isinstance(data, np.ndarray | np.generic) and data.dtype != object:
        return zlib.crc32(data.tobytes())
    if isinstance(data, dict | list | tuple):
        data = str([_checksum(one) for one in (data.items() if isinstance(data, dict) else data)])
    return zlib.crc32(ascii(data if isinstance(data, str | int | float) else type(data)).encode())


def _failures(outcome: Outcome) -> str:
    counts = outcome.failures.items()
    return ", ".join(f"{n} {kind} ({outcome.causes.get(kind, 'earlier')})" for kind, n in counts)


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
