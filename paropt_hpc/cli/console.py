"""Output on the terminal: lines, tables, the progress bar, errors."""

import itertools
import logging
import math
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.table import Table
from rich.text import Text

from paropt_hpc.cluster import Check, Fact
from paropt_hpc.experiments import comparison as compare_runs
from paropt_hpc.experiments import figures
from paropt_hpc.metaheuristics import Columns, Moment, Record, Status
from paropt_hpc.metaheuristics.objectives.program import FIRST_RESULT
from paropt_hpc.train.meter import Observer

__all__ = [
    "checks",
    "comparison",
    "error",
    "evaluations",
    "facts",
    "first_steps",
    "line",
    "losses",
    "note",
    "progress",
    "search",
    "search_progress",
    "searches",
    "show_first_result",
    "show_log",
    "summary",
    "table",
    "timings",
    "warning",
]

_FIRST_STEPS = {
    "paropt info": "what is installed, and what is missing",
    "mpiexec -n 4 paropt selftest": "test kernels and collectives",
    "mpiexec -n 4 paropt train run.toml": "train a model, on digits if the file is empty",
    "paropt optimize search.toml": "minimise a function or a program",
    "paropt submit -- python train.py": "run a program on a Slurm cluster",
    "paropt --help": "all commands; COMMAND --help has an example",
}
_COUNTS = {
    "reused": "known points, not run again",
    "earlier": "earlier results",
    "pruned": "stopped by the pruner",
}
_PROGRESS = logging.getLogger("paropt_hpc.progress")
_BETWEEN_LINES = 5.0  # seconds
_BEST = 3  # number of points that are printed
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
LAUNCHERS = ("mpiexec", "mpirun", "hydra", "prterun", "prted", "orted", "srun")


def line(text: str) -> None:
    """Print one line of output."""
    _out().print(_literal(text), highlight=False, soft_wrap=True)


def error(text: str) -> None:
    """Print an error on standard error."""
    _err().print("[red]paropt: error:[/]", _literal(text), highlight=False, soft_wrap=True)


def warning(text: str) -> None:
    """Print a warning on standard error."""
    _err().print("[yellow]paropt: warning:[/]", _literal(text), highlight=False, soft_wrap=True)


def note(text: str) -> None:
    """Print a message about the state of a run on standard error."""
    _err().print("paropt:", _literal(text), highlight=False, soft_wrap=True)


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        # Messages that may also appear in a user's program name the package themselves.
        text = record.getMessage().removeprefix("paropt: ")
        (warning if record.levelno >= logging.WARNING else note)(text)


_HANDLER = _Handler()


def show_log() -> None:
    """Print the log messages of the package, except its progress lines."""
    log = logging.getLogger("paropt_hpc")
    log.addHandler(_HANDLER)
    log.setLevel(logging.INFO)
    _PROGRESS.setLevel(logging.WARNING)


def show_first_result(shown: bool) -> None:
    """Set whether this rank prints what it reads from its first program."""
    FIRST_RESULT.setLevel(logging.INFO if shown else logging.WARNING)
    if _HANDLER not in logging.getLogger("paropt_hpc").handlers:
        FIRST_RESULT.addHandler(_HANDLER)


def summary(values: Mapping[str, Any]) -> None:
    """Print the figures of one run."""
    table(["", "result"], [[label, text] for label, text in figures(values).items()])


def comparison(summaries: Mapping[str, Mapping[str, Any]]) -> None:
    """Print the figures of several runs side by side."""
    header, *rows = compare_runs(summaries)
    table(header, rows)


def losses(runs: Mapping[str, Sequence[Mapping[str, Any]]]) -> None:
    """Draw the losses of trainings against time; nothing without plotext."""
    try:
        from plotext import figure
    except ImportError:
        return
    out = _out()
    figure.clear()
    figure.theme("simple").plot_size(min(out.width, 100), 20)
    # Without colours each curve is made of a character of its own.
    markers = ["braille"] * len(runs) if out.is_terminal else "ox+*#@%&"
    points: list[tuple[float, float]] = []
    for (name, records), marker in zip(runs.items(), itertools.cycle(markers), strict=False):
        fine = (r for r in records if r["loss"] is not None and r["loss"] > 0)
        points += (known := [(r["wall_s"], math.log10(r["loss"])) for r in fine])
        if known:
            curve = figure.signal(*zip(*known, strict=True), marker=marker)
            curve.lines()
            curve.label(name)
            figure.draw(curve)
    if not points:
        return
    seconds, losses = zip(*points, strict=True)
    decades: list[float] = [*range(math.ceil(min(losses)), math.floor(max(losses)) + 1)]
    if len(decades) < 2:
        decades = [min(losses), max(losses)]
    figure.ruler("x", "lower").lim(0, max(seconds))
    figure.ruler("y", "left").lim(min(losses), max(losses))
    figure.ruler("y", "left").ticks(decades, [f"{10.0**decade:.3g}" for decade in decades])
    figure.legend(x=max(seconds), y=max(losses), ha="right", relative=True)
    figure.label("seconds", "x")
    figure.label("loss", "y")
    out.print(Text.from_ansi(figure.build().string(colorless=not out.is_terminal)))


def facts(found: list[Fact]) -> None:
    """Print what is installed and what is missing, with its remedy."""
    table = Table(show_header=False, box=None, pad_edge=False)
    for fact in found:
        mark = "[green]ok[/]" if fact.ok else "[yellow]--[/]"
        text = escape(fact.value) + (f"\n[dim]{escape(fact.remedy)}[/]" if fact.remedy else "")
        table.add_row(mark, fact.name, text)
    _out().print(table, highlight=False)


def first_steps() -> None:
    """Print what a newcomer may try."""
    table = Table(show_header=False, box=None, pad_edge=False)
    for command, purpose in _FIRST_STEPS.items():
        table.add_row(f"[bold]{command}[/]", purpose)
    _out().print("Parallel optimization on MPI clusters. First steps:\n", table, highlight=False)
    line('\nA PyTorch script needs no command: torch.distributed.init_process_group("paropt").')


def checks(done: list[Check]) -> None:
    """Print the outcome of every selftest."""
    table = Table(box=None, pad_edge=False)
    for column in ("check", "result", "seconds"):
        table.add_column(column, justify="right" if column == "seconds" else "left")
    for check in done:
        result = f"[red]{escape(check.fault)}[/]" if check.fault else "[green]ok[/]"
        table.add_row(check.name, result, f"{check.seconds:.2f}")
    _out().print(table, highlight=False)


def timings(rows: list[tuple[int, dict[str, float]]]) -> None:
    """Print the microseconds of every algorithm by size, the fastest in colour."""
    table = Table("bytes", *rows[0][1], box=box.SIMPLE_HEAD)
    for nbytes, times in rows:
        best = min(times.values())
        texts = {
            t: "skipped" if t == float("inf") else f"{1e6 * t:,.1f} us" for t in times.values()
        }
        cells = (f"[green]{texts[t]}[/]" if t == best else texts[t] for t in times.values())
        table.add_row(f"{nbytes:,}", *cells)
    out = _out()
    out.width = 200  # in the 80 columns of a log, names and times would be cut short
    out.print(table, highlight=False)


@contextmanager
def progress(rank: int) -> Iterator[Observer | None]:
    """Show the progress of the block on rank 0: a bar on a terminal, else a line for each epoch."""
    if rank != 0 or not _on_terminal(2):
        _PROGRESS.setLevel(logging.INFO)
        yield None
        return
    bar = Progress(
        TextColumn("training"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[loss]}"),
        TimeRemainingColumn(),
        console=_err(),
        transient=True,
    )
    with bar:
        task = bar.add_task("training", total=None, loss="")
        yield lambda step, total, loss: bar.update(
            task, completed=step, total=total, loss=f"loss {loss:.4f}"
        )


@contextmanager
def search_progress(rank: int) -> Iterator[Callable[[Moment, float], object] | None]:
    """Show best value and speed of a search on rank 0; without a terminal, line by line."""
    if rank != 0:
        yield None
        return
    if not _on_terminal(2):
        with _search_lines() as print_some:
            yield print_some
        return
    columns = (TextColumn("searching"), TextColumn("{task.fields[state]}"), TimeElapsedColumn())
    with Progress(*columns, console=_err(), transient=True) as bar:
        task = bar.add_task("searching", total=None, state="")
        describe = _describer()

        def update(moment: Moment, seconds: float) -> None:
            bar.update(task, state=describe(moment, seconds))

        yield update


@contextmanager
def _search_lines() -> Iterator[Callable[[Moment, float], object]]:
    """Print a line for each generation, at most one every few seconds, and always the last one."""
    printed, pending, describe = -math.inf, "", _describer()

    def update(moment: Moment, seconds: float) -> None:
        nonlocal printed, pending
        pending = describe(moment, seconds)
        if seconds - printed >= _BETWEEN_LINES:
            note(pending)
            printed, pending = seconds, ""

    try:
        yield update
    finally:
        if pending:
            note(pending)


def _describer() -> Callable[[Moment, float], str]:
    """Return a function that describes a moment; speed is counted since the start or resume."""
    first: tuple[int, float] | None = None

    def describe(moment: Moment, seconds: float) -> str:
        nonlocal first
        first = first or (moment.evaluations, seconds)
        evaluations, since = moment.evaluations - first[0], seconds - first[1]
        speed = f", {_rate(evaluations / since)}/s" if since > 0 else ""
        best = f"best {moment.best_f:.6g}  " if math.isfinite(moment.best_f) else ""
        text = f"{best}{moment.evaluations:,} evaluations{speed}"
        if not moment.generation:
            return text
        return f"generation {moment.generation:,}  {text}  diversity {moment.diversity:.3f}"

    return describe


def search(values: Mapping[str, Any], *, point: bool = True) -> None:
    """Print the results of a search; with `point` also the values of its variables."""
    table(["", "result"], _search_rows(values) + (_point_rows(values) if point else []))


def searches(summaries: Mapping[str, Mapping[str, Any]]) -> None:
    """Print the results of several searches side by side."""
    rows = []
    for rows_of in (_search_rows, _point_rows):
        columns = [{row[0]: row[1] for row in rows_of(values)} for values in summaries.values()]
        labels = dict.fromkeys(label for column in columns for label in column)
        rows += [[label, *(column.get(label, "-") for column in columns)] for label in labels]
    table(["", *summaries], rows)


def _point_rows(values: Mapping[str, Any]) -> list[list[str]]:
    best = values["best"] if isinstance(values["best"], dict) else {}
    return [[name, _short(value)] for name, value in best.items()]


def _search_rows(values: Mapping[str, Any]) -> list[list[str]]:
    reused = values.get("reused", 0)
    failed = ", ".join(f"{count:,} {cause}" for cause, count in values["failures"].items())
    best_f, front = values["best_f"], values["front"]
    if front is not None:
        rows = [["front", f"{len(front):,} points, in summary.json"]]
    elif (error := values.get("best_error")) is not None:
        mean = f"best value, mean of {values['best_repeats']:,}"
        rows = [[mean, f"{best_f:.10g}"], ["its standard error", f"{error:.2g}"]]
    else:
        rows = [["best value", "none" if best_f is None else f"{best_f:.10g}"]]
    if not values.get("success", True):
        rows.insert(0, ["success", "no"])
    if values["best_violation"]:
        rows.append(["constraint violation", f"{values['best_violation']:.4g}"])
    rows += [
        ["evaluations", f"{values['evaluations']:,}"],
        *([label, f"{values[key]:,}"] for key, label in _COUNTS.items() if values.get(key)),
        ["saved evaluations", _kept(values.get("kept", 0), values["evaluations"] - reused)],
        *([["generations", f"{values['generations']:,}"]] if values["generations"] else []),
        ["failed", failed or "none"],
        *([f"{cause}, for instance", text] for cause, text in values["causes"].items()),
        ["ended by", values["reason"]],
        ["time", f"{values['wall_s']:.2f} s"],
        ["evaluations/s", _rate(values["evaluations_per_s"])],
        ["ranks", f"{values['ranks']}"],
    ]
    return rows


def _kept(kept: int, evaluations: int) -> str:
    """Describe how many evaluations were saved, and how to save all."""
    if kept >= evaluations:
        return "all, in evaluations.csv"
    which = f"{kept:,} of {evaluations:,}" if kept else "none"
    return f"{which}; run.evaluations = true saves all"


def evaluations(columns: Columns, records: list[Record], shares: Mapping[str, float]) -> None:
    """Print the best points side by side, with a line for each variable, important ones first."""
    done = sorted(
        (r for r in records if r.status == Status.OK),
        key=lambda r: tuple(columns.minimized(r).values[::-1]),
    )[:_BEST]
    if not done:
        return
    points = zip(*(columns.points(one.row[None])[0] for one in done), strict=True)
    variables = dict(zip(columns.names, points, strict=True))
    share = {name: [f"{part:.0%}"] for name, part in shares.items()}
    rows = [["value", *(_short(one.values[0]) for one in done)]]
    rows += [
        [name, *map(_short, variables[name]), *share.get(name, [])] for name in shares or variables
    ]
    rows += [[name, *[_short(value)] * len(done)] for name, value in columns.space.fixed.items()]
    table(["", *(f"evaluation {one.number}" for one in done), *["importance"] * bool(shares)], rows)


def _rate(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _short(value: Any) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, list):
        value = " ".join(map(_short, value))
    text = f"{value:.6g}" if isinstance(value, float) else str(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _on_terminal(stream: int) -> bool:
    """Return whether a standard stream ends at a terminal, directly or through an MPI launcher.

    A launcher gives its ranks a pipe or a pseudo-terminal, and copies their output to its own
    stream. So the stream of the outermost launcher decides.
    """
    terminal = os.isatty(stream)
    process = os.getppid()
    while process > 1 and _name(process).startswith(LAUNCHERS):
        terminal = _is_terminal(process, stream)
        process = _parent(process)
    return terminal


def _name(process: int) -> str:
    try:
        return Path(f"/proc/{process}/comm").read_text(encoding="utf-8").strip()
    except OSError:
        return ""


def _is_terminal(process: int, stream: int) -> bool:
    try:
        target = str(Path(f"/proc/{process}/fd/{stream}").readlink())
        return target.startswith(("/dev/pts/", "/dev/tty"))
    except OSError:
        return False


def _parent(process: int) -> int:
    try:
        status = Path(f"/proc/{process}/stat").read_text(encoding="utf-8")
    except OSError:
        return 0
    return int(status.rpartition(")")[2].split()[1])


def table(header: Sequence[str], rows: list[list[str]]) -> None:
    """Print rows below a header; only the first column is left-aligned."""
    printed = Table(box=box.SIMPLE_HEAD)
    for number, title in enumerate(header):
        printed.add_column(_literal(title), justify="right" if number else "left", overflow="fold")
    for row in rows:
        printed.add_row(*map(_literal, row))
    _out().print(printed, highlight=False)


def _literal(text: str) -> Text:
    """Return a text without markup; what a terminal would obey or cannot show is escaped."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    visible = _CONTROL.sub(lambda found: repr(found[0])[1:-1], text)
    return Text(visible.encode(encoding, "backslashreplace").decode(encoding))


def _out() -> Console:
    return Console(force_terminal=_on_terminal(1), emoji=False)


def _err() -> Console:
    return Console(stderr=True, force_terminal=_on_terminal(2), emoji=False)
