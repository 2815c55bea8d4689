"""`minimize`: a search in one call, as in SciPy.

A point that violates ``constraints`` has the status ``infeasible`` in the table. Nonlinear
constraints run even where a linear one rejects it. For a sampler that is not ``steady-``, rejected
points end the search at five times the budget, whatever the number of variables.

If the range of a real exceeds 1e12, and 1e12 times its distance from 0, the search uses a scale
that is linear from -1 to 1 and a root of x beyond, so the optimum may be small or large. It stays
linear if the guess is at least a millionth of the range. ``Real(..., asinh=True)`` or ``False``
overrides this choice.

A value is checked by evaluating its point again. It is wrong if two new values agree with each
other and not with the old one, beyond rounding. Values that may agree by chance, such as counts and
numbers in single precision, must agree 16 times. With ``noisy``, the generators of a ``group`` are
left alone, and equal draws count once.

If the function returns a dict, the ``summary.json`` of a settings file has its further entries as
``best_extras``, or as ``extras`` of each point of the front. The rarer cases are:

- several objectives: ``"value"`` is their list, and ``result.extras`` has a dict for each point of
  the front.
- ``vectorized=True``: an entry has an element for each point, or a single one for all.
- ``noisy=True``: the result has the mean of each number over the repeats, and the text of the first
  repeat.
- keys that differ between calls: a new key adds a column, up to 1,000. A missing entry or ``None``
  leaves its cell empty.
- a key that is the name of another column: its column gets the prefix ``extra.``, as in
  ``extra.status``.
- text that a spreadsheet would convert, such as ``007``: its cell starts with an apostrophe.
- an array, or a list of numbers: its cell has it as JSON, and the result as an array. If that needs
  more than 32,000 characters, both have a note instead, and a warning is logged.
- any other type: it becomes text. Text is cut at 32,000 characters, with a warning.
- ``"constraints"``: with ``vectorized=True`` it has shape (constraints, points). It may be a dict
  of numbers. A call that lacks it is feasible. Beside SciPy's `constraints`, a point that violates
  it has no value in the table. `polish` ends at the first such point.
- ``"value"`` is missing or NaN: the evaluation fails, and its row keeps the other entries.
- the best point comes from ``earlier``: it has its entries if that is a run folder.
"""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from paropt_hpc._util.integers import whole_numbers
from paropt_hpc.comm import Communicator, SerialCommunicator, world
from paropt_hpc.comm.core.startup_barrier import is_in_pool
from paropt_hpc.errors import ConfigError
from paropt_hpc.metaheuristics.objectives.host_values import on_host
from paropt_hpc.metaheuristics.progress import Outcome
from paropt_hpc.metaheuristics.scipy_api import arguments, driver
from paropt_hpc.metaheuristics.scipy_api.callbacks import Callbacks
from paropt_hpc.metaheuristics.scipy_api.constraint_results import BestExcesses
from paropt_hpc.metaheuristics.scipy_api.constraints import SciPyConstraints
from paropt_hpc.metaheuristics.scipy_api.error_messages import as_arguments, explaining_stalls
from paropt_hpc.metaheuristics.scipy_api.evaluation_arrays import Result, split_earlier, with_points
from paropt_hpc.metaheuristics.scipy_api.rank_groups import members_of, search_in_groups
from paropt_hpc.metaheuristics.scipy_api.user_function import UserFunction
from paropt_hpc.metaheuristics.settings.config import SearchConfig, stored_search
from paropt_hpc.metaheuristics.settings.parallelism import PER_VARIABLE
from paropt_hpc.metaheuristics.settings.sections import LEAST_SQUARES, SearchRunConfig
from paropt_hpc.metaheuristics.settings.variables import guess_row
from paropt_hpc.metaheuristics.space import Space
from paropt_hpc.runs import check_agreement
from paropt_hpc.runs.file_system_pauses import outlasting_pauses
from paropt_hpc.settings import validate

if TYPE_CHECKING:
    from mpi4py import MPI

_MEMBERS = 15  # for each variable, in a generation of SciPy
_MAXITER, _TOL = 1000, 0.01  # SciPy's defaults
_CLASSIC = "classic-de"

PathLike = str | os.PathLike[str]


@arguments.takes_scipys_order
@whole_numbers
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
    seconds: float | None = None,
    parallel: int | None = None,
    asynchronous: bool = False,
    maximize: bool | Sequence[bool] = False,
    noisy: bool = False,
    earlier: PathLike | Result | Sequence[PathLike | Result] = (),
    encoding: str | None = None,
    decimal: str | None = None,
    folder: PathLike | None = None,
    resume: bool = False,
    verify: bool = True,
    comm: "Communicator | MPI.Intracomm | None" = None,
    group: "Communicator | MPI.Intracomm | None" = None,
    outputs: int | None = None,
    max_failures: int = 1000,
    retries: int = 0,
    time_limit: float | None = None,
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
    strategy: str | Callable[..., Any] | None = None,
    mutation: float | tuple[float, float] | None = None,
    recombination: float | None = None,
    init: Any = None,
) -> driver.OptimizeResult:
    """Minimize a function within bounds, without gradients.

    Under ``mpiexec`` all ranks call it, share the evaluations, and get the same result. The
    parameters from `constraints` on are those of `scipy.optimize.differential_evolution`.

    Parameters
    ----------
    f : callable
        ``f(x, *args)`` returns a number, or one for each objective. A call that raises or returns
        NaN fails, and ranks behind all others. The first failure of each kind is logged at once.
        It may also return a dict, such as ``{"value": 3.1, "mass": 12.0}``. The other entries
        become columns of the table of evaluations, and ``extras`` of the result. The entry
        ``"constraints"`` has numbers that must be at most 0. Numbers and arrays may be those of
        PyTorch, JAX or CuPy, also on a GPU or with a gradient.
    bounds : sequence, scipy.optimize.Bounds, mapping or Space
        For each variable ``(low, high)``, a variable such as ``Real(1e-6, 1, log=True)``, a range,
        texts to choose from, or a fixed value. x is a vector, or a dict if they have names.
        Bounds such as ±1e20 can stand for infinity.
    x0 : array_like or mapping, optional
        A starting guess, which is evaluated first. Without `method` and `options`, a CMA-ES stays
        at it and shortens its steps while its samples are worse.
    evaluations : int, optional
        The most points to try, including those that nonlinear `constraints` reject; default: 1,000
        for each variable, more with `parallel`, and no limit with `seconds`. A few more calls of
        `f` `verify` the result.
    method : str
        ``"box-cmaes"`` for numbers, ``"fresh-ga"`` for bits and choices, ``"shared-sa"`` for a
        permutation, the swarm ``"eigen-pso"``, ``"nsga2"`` for several objectives, ``"tpe-cmaes"``
        for few evaluations, or another algorithm or sampler. ``auto`` takes a population algorithm,
        whose result is the same on any number of ranks. With ``"least-squares"``, `f` returns an
        array of residuals, and the result has standard errors. These follow from the residuals'
        scatter, unless `options` has ``"absolute_sigma": True``.
    seed : int or numpy.random.Generator, optional
        The same seed gives the same result; None is 0.
    args : tuple
        Further arguments of `f`; a list or an array is unpacked too, if `f` can take that many.
        They may also stand third, as in SciPy, unless they could be `x0`.
    options : mapping, optional
        The arguments of the method's class, such as ``{"population": 50}``.
    target : float, optional
        End at this value or a better one. The budget still applies; if it is the default one,
        `success` says whether the target was reached.
    seconds : float, optional
        Start no further generation, or evaluation of a sampler, after this time. The first one
        always runs, and so do the repeats of `noisy`. Several ranks that keep no table of
        evaluations read the clock only when a generation's last evaluation ends.
    parallel : int, optional
        The number of evaluations at a time, usually that of all ranks or workers. It sizes the
        population, and the default of `evaluations`; the result is still the same on any number of
        ranks. If a given budget leaves too few generations, the population stays smaller, and a
        warning says how many ranks it can use. A resumed search keeps its stored value.
    asynchronous : bool
        Give each rank or worker a new point as soon as it is free; the result then depends on
        timing. CMA-ES, ``eigen-pso`` and genetic algorithms become their ``steady-`` samplers.
        Without `workers`, rank 0 of several only dispatches. Not with `maxiter`, `tol` or `atol`.
    maximize : bool or sequence of bool
        Search for the largest value, of all objectives or of each.
    noisy : bool
        Whether `f` is random. Then the best points are repeated, and the result is a mean. Ranks
        whose random generators have the same state are reseeded; see the notes.
    earlier : path, OptimizeResult, or a sequence of them
        What to start from: results, dicts with the arrays ``x`` and ``fun``, run folders or files.
        A file is a CSV table with a column for each variable. Without names the columns are ``x0``,
        ``x1`` and so on, and ``value``. If `f` has other values at the points of a table, its best
        point is only a guess.
    encoding : str, optional
        Of the files of `earlier` that are not Unicode, such as ``"cp1252"``.
    decimal : {".", ","}, optional
        The decimal mark of these files, if their cells leave it open, as ``1.250`` does.
    folder : path, optional
        A run folder for the table of evaluations and checkpoints; default: nothing is written.
        All nodes should share it.
    resume : bool
        Continue the search in `folder`. If its budget has cut a generation short, it then takes
        another way than a single longer search. It is refused if `f` has other values at the stored
        points.
    verify : bool
        Evaluate the best point again, alone and on another rank, if evaluations have overlapped or
        its value comes from a file. If it has another value, that is `fun`, and `success` is false.
        Also check stored values and the ranks at the start. These calls count neither in
        `evaluations` nor in ``nfev``; False saves them.
    comm : Communicator or mpi4py.MPI.Intracomm, optional
        The ranks that search together, with the same function and data; ``MPI.COMM_SELF`` for a
        search on each rank. Default: all, but only this one in a pool of ``mpi4py.futures``.
    group : Communicator or mpi4py.MPI.Intracomm, optional
        The ranks that evaluate a point together with this one, such as
        ``comm.Split(comm.rank // 8)``; the groups must partition `comm`. All ranks of a group call
        `f` and the nonlinear constraints with the same point, and its first rank's value counts.
        What the other arguments say of ranks then holds for groups. Not with `workers` or
        `time_limit`.
    outputs : int, optional
        The number of objectives. By default the first generation shows it, if it is at most 5, and
        the search then starts anew.
    max_failures : int
        Raise an error after this many consecutive failures. The generation may still be
        completed. A point that violates `constraints` is no failure. It does not reset the
        count of failed calls of `f`. A rank with so many consecutive failures gets no more points
        if other ranks succeed, unless they fail so often that it may be chance. Before that, an
        asynchronous search gives it one point for every four that the others finish.
    retries : int
        How often to try a failed point again; these calls count neither in `evaluations` nor in
        ``nfev``. Not with `vectorized`.
    time_limit : float, optional
        Seconds after which a call of `f` fails, even if it catches the interruption. That reaches
        Python code, but neither compiled code nor other programs; see :class:`.Isolated`. It needs
        the main thread of a process. Not with `vectorized`.
    constraints : LinearConstraint, NonlinearConstraint, Bounds, or a sequence of them
        `f` is not called where one is violated; such a point has no value in the table. It uses
        the budget, unless a linear constraint rejects it; such points have a limit of their own.
        An equality holds within 1e-6. Only `polish` may call `f` at infeasible points.
    integrality : bool or sequence of bool, optional
        Which variables take only the integers within their bounds.
    callback : callable, optional
        ``callback(intermediate_result)`` or ``callback(x, convergence)``, on rank 0 after each
        generation, or each evaluation of a sampler. It ends the search on all ranks by returning
        True or raising StopIteration.
    rng : int or numpy.random.Generator, optional
        Another name of `seed`.
    workers : int or callable
        Processes that share the evaluations of each rank, -1 for one on each of its cores; or a
        function like `map`. A sampler with `parallel` calls it from several threads at once. Each
        call may return the results of any call, in any order, but none may get lost.
    vectorized : bool
        `f` and the constraints take x of shape (n, m), and return m values. Not with `workers`.
    updating : {"deferred", "immediate"}
        A population is always updated once a generation, so that its points can run in parallel.
    polish : bool or callable, optional
        Leave a tenth of the budget to `scipy.optimize.minimize`, or to a function like it, which
        improves the best point on rank 0; the run folder does not get these calls. Unless it is
        your function, ranks and workers share each gradient, from SciPy 1.16 on. Default: only if
        there are equality constraints.
    maxiter, popsize : int, optional
        The most generations, and members for each variable. Unlike in SciPy, the initial
        population is one of these generations; see the notes. Without `evaluations`, the budget
        is `maxiter` + 1 times the members, by default 15 for each variable.
    tol, atol : float, optional
        End when the values of a generation have a standard deviation of at most
        ``atol + tol * abs(mean)``, and, except in ``classic-de``, the best value has lately gained
        at most a quarter of that. If the budget ends first, `success` is false. Default: spend
        the budget; with `maxiter`, `success` then says whether SciPy's 0.01 was reached.
    disp : bool
        Print the best value of each generation.
    strategy, mutation, recombination, init : optional
        Any of them selects the method ``classic-de``, see :class:`.ClassicDE`. Without
        `evaluations` it has SciPy's defaults of `maxiter`, `tol` and `polish`.

    Raises
    ------
    ConfigError, DataError, StoppedError
        On every rank.
    EvaluationError
        On every rank, if no call has returned a value, after `max_failures`, if a worker has died,
        or if the ranks compute different values.

    Notes
    -----
    Differences from SciPy:

    - ``classic-de`` draws other random numbers.
    - `maxiter` counts the initial population, which SciPy evaluates in addition. So 30 members
      and ``maxiter=4`` make 120 evaluations, where SciPy makes 150; add 1 for as many.
    - Every rank calls a function that is given as ``strategy``. It must take its random numbers
      from its argument ``rng``, or the ranks would get different points.
    - A dict or a string in `args` is one argument. If `f` can take a list or an array both unpacked
      and whole, it is unpacked with a warning.
    - No relative tolerance can be met at a minimum of 0. So with ``tol`` alone it is also a success
      if the best value is within 1e-8 of 0, and both it and the spread have shrunk to 1e-8 of the
      first generation's spread. With `maxiter` and no tolerance, that shrinking of the spread
      alone is a success.
    - ``workers`` are forked. If one dies, the search ends with an error. That happens to a parallel
      Numba function which has run before the search; use ``mpiexec`` for it.
    - A worker cannot use a GPU once CUDA has started; its first such error ends the search.
    - PyTorch has one thread in a worker. Workers may hang if another runtime, such as JAX, has
      started threads before the search; a warning follows after 10 s without a result.
    - Each worker reseeds the global generators of NumPy and PyTorch, and those of NumPy and
      ``random`` that are in `args`, or are variables of `f` or its module; without `noisy` the
      latter only after its first call has used them. With `noisy`, ranks do so too. Any other
      generator shows by equal values, which count once and get a warning.
    - Ranks share one search, so they compare their values of a cheap `f` at a few points, unless it
      is `noisy`.
    - The result has no ``population`` and no ``jac``. The result that the callback gets has the
      population, whose first member need not be the best; if ``auto`` searches choices or bits, a
      fixed number of its best members.
    - Bounds that fix every variable are refused.
    - Bounds that look like the two corners of ``curve_fit`` get a warning.
    """
    with _ranks(comm) as ranks, as_arguments(), outlasting_pauses(folder, ranks.timeout):
        with ranks.raise_on_all_ranks():
            group_ranks = [] if group is None else members_of(group, ranks, workers, time_limit)
            if resume and folder is None:
                raise ConfigError("resume needs the folder of the search")
            if updating not in ("immediate", "deferred"):
                raise ConfigError(f"updating must be immediate or deferred, got {updating!r}")
            stored = stored_search(Path(folder).expanduser()) if resume and folder else None
            sizing = _sizing(parallel, asynchronous, stored)
            if sizing.asynchronous and (maxiter, tol, atol) != (None, None, None):
                raise ConfigError(
                    "maxiter, tol and atol need generations, which an asynchronous search lacks; "
                    "use evaluations, seconds or target"
                )
            if ranks.rank == 0:
                arguments.warn_of_other_readings(bounds, integrality)
            space, takes_vectors = arguments.space_of(bounds, integrality)
            x0 = on_host(x0)
            space = arguments.with_scales(space, x0, stored.space if stored else None)
            objects = {key: one for key, one in dict(options or {}).items() if callable(one)}
            options = _plain(dict(options or {}) | {key: _name(objects[key]) for key in objects})
            args, *other_args = arguments.readings_of(f, args)
            function = UserFunction(
                f, args, space, takes_vectors,
                SciPyConstraints(constraints, space),
                vectorized=vectorized and workers == 1,
                skips=options.get("constraints") != "penalty", other_args=other_args,
                returns_residuals=method == LEAST_SQUARES,
            )  # fmt: skip
            has_default_budget = evaluations is None and seconds is None and maxiter is None
            classic = {"strategy": strategy, "mutation": mutation, "recombination": recombination}
            if classic := _classic_options(method, classic | {"init": init}):
                method, options = _CLASSIC, classic | options
                if evaluations is None:
                    maxiter = _MAXITER if maxiter is None else maxiter
                    tol = _TOL if tol is None else tol
                    polish = not noisy if polish is None else polish
            if popsize is not None:
                options = {"population": max(5, _plain(popsize) * space.dimension)} | options
            if np.ndim(init) == 2:
                options["population"] = len(init)
            if evaluations is None and maxiter is not None:
                members = _MEMBERS * space.dimension
                members += -members % (sizing.parallel or 1)
                evaluations = (maxiter + 1) * options.get("population", members)
            if evaluations is None and seconds is None and not sizing.parallel:
                evaluations = PER_VARIABLE * space.dimension
            paths, results = split_earlier(earlier)
            settings = {
                "objective": {
                    "function": _name(f), "maximize": _plain(maximize), "noisy": noisy,
                    "constrained": bool(function.constraints),
                    "retries": _plain(retries), "time_limit": _plain(time_limit),
                },
                "space": {name: _settings(space, name) for name in space.names},
                "algorithm": {**options, "name": method},
                "budget": {
                    "evaluations": _plain(evaluations), "target": _plain(target),
                    "generations": _plain(1 if maxiter == 0 else maxiter),
                    "seconds": _plain(seconds),
                },
                "run": {
                    "dir": None if folder is None else os.fspath(folder),
                    "seed": _seed(seed if rng is None else rng),
                    "resume": resume, "max_failures": _plain(max_failures),
                    "parallel": sizing.parallel, "asynchronous": sizing.asynchronous,
                    "earlier": paths, "encoding": encoding,
                    "decimal": decimal, "verify": _plain(verify),
                },
            }  # fmt: skip
            guess = None if x0 is None else guess_row(space, x0, "x0")
            given_outputs, outputs = outputs, outputs or driver.known_outputs(settings)
            outputs = outputs or (1 if function.returns_residuals else None)
            describe = partial(driver.described, function)
            monitor = Callbacks(describe, BestExcesses(function), callback, disp, tol, atol)
            monitor.is_unconverged = (tol, atol) != (None, None) or (
                maxiter is not None and not noisy
            )
            objects |= {"strategy": strategy} if callable(strategy) else {}
            # The last digit of a logarithm depends on the processor.
            point = None if guess is None else space.vectors(guess, fixed=False)
            agreed = {
                "x0": _plain(point),
                "outputs": given_outputs,
                "the use of group": bool(group_ranks),
            }
            if callable(strategy) and ranks.size > 1:
                agreed["strategy (it must draw only from rng)"] = _trial(strategy, space)
        check_agreement(ranks, agreed)
        outputs = int(ranks.gather_scalars(outputs or 0)[0]) or None  # only rank 0 needs the folder
        monitor.detects_outputs = outputs is None

        def search(among: Communicator) -> tuple[Outcome, dict[str, Any]]:
            has_groups = bool(group_ranks)
            call = driver.Call(
                function, settings, guess, workers, monitor, among, objects, has_default_budget,
                results,
            )  # fmt: skip
            with explaining_stalls(function, among, forks=workers != 1, has_groups=has_groups):
                return call.run(outputs or 1 + (method == "nsga2"), polish)

        if group_ranks:
            path = Path(folder).expanduser() if folder else None
            outcome, entries = search_in_groups(search, function, group_ranks, ranks, folder=path)
        else:
            outcome, entries = search(ranks)
        entries["evaluations"] = driver.OptimizeResult(
            with_points(entries["evaluations"], function)
        )
        return driver.OptimizeResult(driver.described(function, outcome), **entries)


def _ranks(comm: Any) -> AbstractContextManager[Communicator]:
    if comm is None:
        return SerialCommunicator() if is_in_pool() else world()
    return nullcontext(comm) if isinstance(comm, Communicator) else Communicator(comm)


def _classic_options(method: str, keys: dict[str, Any]) -> dict[str, Any]:
    """Return those settings of SciPy's algorithm that are given."""
    given = {key: _plain(value) for key, value in keys.items() if value is not None}
    if given and method not in ("auto", _CLASSIC):
        raise ConfigError(
            f"{next(iter(given))} belongs to the method {_CLASSIC!r}, got {method!r}; remove one, "
            "or pass the settings of that method in options"
        )
    return given


def _trial(strategy: Callable[..., Any], space: Space) -> Any:
    """Return a sample of a strategy's trials; each rank computes them, and must get the same."""
    rng = np.random.default_rng(0)
    members = space.vectors(space.sample(_MEMBERS, rng))
    return _plain(np.array([strategy(i, members.copy(), rng=rng) for i in range(3)]))


def _seed(seed: Any) -> Any:
    if isinstance(seed, np.random.SeedSequence | np.random.BitGenerator):
        seed = np.random.default_rng(seed)
    if isinstance(seed, np.random.RandomState):
        return int(seed.randint(1 << 31))
    return (
        int(seed.integers(1 << 62)) if isinstance(seed, np.random.Generator) else _plain(seed or 0)
    )


def _sizing(parallel: Any, asynchronous: Any, stored: SearchConfig | None) -> SearchRunConfig:
    """Return these two settings, checked; those of a resumed search win."""
    run = {"parallel": _plain(parallel), "asynchronous": _plain(asynchronous)}
    given = validate(SearchConfig, {"run": run}, "minimize")
    return (stored or given).run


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
