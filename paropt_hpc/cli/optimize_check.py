"""``paropt optimize --check``: one evaluation, with all that goes into it and comes out of it."""

import itertools
import math
import shlex
import time
from pathlib import Path

from paropt_hpc.cli import console
from paropt_hpc.cli.search_start import run_search
from paropt_hpc.comm import Communicator
from paropt_hpc.errors import EvaluationError
from paropt_hpc.metaheuristics.minimise import with_schedule
from paropt_hpc.metaheuristics.objectives.evaluation import Objective, Rows
from paropt_hpc.metaheuristics.objectives.programs.input_deck import Entry
from paropt_hpc.metaheuristics.objectives.programs.misfit import Measurements
from paropt_hpc.metaheuristics.objectives.programs.output_text import excerpt, lines_backwards
from paropt_hpc.metaheuristics.objectives.programs.program import STREAMS, Comparison, Program
from paropt_hpc.metaheuristics.progress import plain
from paropt_hpc.metaheuristics.samplers.sampler import Sampler
from paropt_hpc.metaheuristics.settings.config import SearchConfig
from paropt_hpc.metaheuristics.space import Space
from paropt_hpc.metaheuristics.warm_start import earlier_files, read_earlier
from paropt_hpc.settings import validate

_MAX_FILES, _MAX_LINES = 20, 8  # that are shown
_WEEK = 7 * 86400.0  # seconds that the other ranks wait for the evaluation
_ORIGINS = {"templates": "filled in from", "copies": "copied from", "links": "linked to"}


def check_search(config: SearchConfig, comm: Communicator) -> None:
    """Evaluate one point and print how; collective. Changes no result of a search.

    Raise on every rank if the search would not start, or the evaluation fails.
    """
    with comm.raise_on_all_ranks():
        objective, space = _built(config)
    start = time.perf_counter()
    if objective is None:
        _train(config, comm)
    with comm.patience(_WEEK), comm.raise_on_all_ranks():
        if comm.rank == 0:
            if objective is not None:
                _evaluate(objective, space, config.first_row(space))
            seconds, count = time.perf_counter() - start, config.budget.evaluations
            total = f"; {_duration(seconds * count)} for {count:,}, one at a time" if count else ""
            _show("time", _duration(seconds) + total)


def _built(config: SearchConfig) -> tuple[Objective | None, Space]:
    """Return objective and space, after all checks with which a search starts."""
    objective, space = config.objective_and_space()
    method = with_schedule(config, space).build_method(objective, space, exact_budget=False)
    budget = config.limits(method.limit if isinstance(method, Sampler) else None)
    if isinstance(method, Sampler):
        method.check_budget(budget.evaluations)
    for file in earlier_files(config.run.earlier):
        read_earlier(file, config.columns(space), config.run)
    return objective, space


def _evaluate(objective: Objective, space: Space, row: Rows) -> None:
    _show_point(plain(space.decode(row)))
    if isinstance(program := getattr(objective, "function", None), Program):
        _run(program, row)
        return
    results = objective(row[None])
    if results.status[0]:
        raise EvaluationError(f"the evaluation has failed: {results.texts[0]}")
    _show("value", ", ".join(map(repr, results.columns()[0].tolist())))


def _run(program: Program, row: Rows) -> None:
    try:
        folder = program.new_folder("check")
        _show("folder", str(folder))
        command = program.prepare(row, folder)
        _show_files(program.deck.files, folder)
        _show("command", shlex.join(command))
        if program.launcher:
            _show("launcher", shlex.join(program.launcher))
        program.join_search(None, [], noisy=False)  # a complaint gets a warning only
        try:
            reading = program.run(command, row, folder)
        finally:
            _show_output(program, folder)
    except (RuntimeError, OSError) as error:
        raise EvaluationError(f"the evaluation has failed: {error}") from None
    if not all(map(math.isfinite, reading.values)):
        raise EvaluationError(f"the evaluation has failed: read {reading}")
    if isinstance(reading, Comparison) and program.measurements is not None:
        _show_pairs(program.measurements, reading)
        _show("value", f"{reading.values[0]!r}, the sum of (difference / uncertainty)^2")
    else:
        _show("value", str(reading))
    _show("extras", *(f"{name} = {one!r}" for name, one in (reading.extras or {}).items()))


def _show_pairs(measurements: Measurements, comparison: Comparison) -> None:
    """Print each measured value beside its counterpart; of a long curve both ends."""
    pairs = zip(measurements.quantities, comparison.simulated, strict=True)
    for (measured, _, _, part), own in pairs:
        x, y = measured.columns
        column = "" if measured.origin == "the settings" else f"column {y!r} of "
        against = f" against {x!r}" * bool(column and measured.x is not None)
        _show(
            "measured", f"{measured.name}: {column}{measured.origin}{against}", f"with {own.origin}"
        )
        count = len(measured.y)
        places = measured.labels or [
            f"{at:.7g}" for at in (range(1, count + 1) if measured.x is None else measured.x)
        ]
        if measured.calendar is not None and measured.x is not None:
            places = [*map(measured.calendar.text, measured.x.tolist())]
        numbers = measured.y, own.values, own.values - measured.y, measurements.uncertainties[part]
        rows = [
            [at, *(f"{one:.7g}" for one in row)] for at, *row in zip(places, *numbers, strict=True)
        ]
        if count > 2 * _MAX_LINES + 1:
            rows[_MAX_LINES:-_MAX_LINES] = [[f"{count - 2 * _MAX_LINES:,} more"]]
        sigma = "assumed uncertainty" if measured.uncertainty is None else "uncertainty"
        console.table(["at", "measured", "simulated", "difference", sigma], rows)
    for text in measurements.warnings:
        console.warning(text)


def _train(config: SearchConfig, comm: Communicator) -> None:
    once = {"algorithm": {"name": "random"}, "budget": {"evaluations": 1}}
    settings = config.model_dump(include={"objective", "space"}) | once
    settings["run"] = {"seed": config.run.seed, "max_failures": 1}
    summary = run_search(validate(SearchConfig, settings, "--check"), comm)
    if comm.rank == 0:
        _show_point(summary["best"])
        _show("value", repr(summary["best_f"]))


def _show_point(point: object) -> None:
    values = point if isinstance(point, dict) else {"x": point}
    _show("point", *(f"{name} = {excerpt(str(value))}" for name, value in values.items()))


def _show_files(files: dict[Path, Entry], folder: Path) -> None:
    """Print the input files, first those with replaced placeholders, with these lines."""
    changes = {name: _changed_lines(entry, folder / name) for name, entry in files.items()}
    for name in sorted(files, key=lambda name: not changes[name])[:_MAX_FILES]:
        kind, source, *_ = files[name]
        origin = "from objective.inputs" if source is None else f"{_ORIGINS[kind]} {source}"
        _show("file", f"{name}, {origin}", *_some(changes[name], _MAX_LINES))
    if len(files) > _MAX_FILES:
        _show("file", f"and {len(files) - _MAX_FILES:,} more")


def _changed_lines(entry: Entry, path: Path) -> list[str]:
    if entry.text is None:
        return []
    before = {*entry.text.splitlines()}
    lines = path.read_text(entry.encoding, "surrogateescape").splitlines()
    return [f"line {i}: {excerpt(line)}" for i, line in enumerate(lines, 1) if line not in before]


def _show_output(program: Program, folder: Path) -> None:
    for title, name in zip(("stdout", "stderr"), STREAMS, strict=True):
        if (folder / name).exists():
            with (folder / name).open("rb") as file:
                last = [*itertools.islice(lines_backwards(file), _MAX_LINES + 1)]
            _show(
                title, *["..."] * (len(last) > _MAX_LINES), *map(excerpt, last[:_MAX_LINES][::-1])
            )
    files = {path.relative_to(folder) for path in folder.rglob("*") if path.is_file()}
    written = files - {*program.deck.files, *map(Path, STREAMS)}
    _show("written", *_some(sorted(map(str, written)), _MAX_LINES))


def _some(lines: list[str], count: int) -> list[str]:
    return lines if len(lines) <= count else [*lines[:count], f"and {len(lines) - count:,} more"]


def _show(title: str, *lines: str) -> None:
    for i, line in enumerate(lines):
        console.line(f"{'' if i else title:9}{line}")


def _duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:,.1f} h"
