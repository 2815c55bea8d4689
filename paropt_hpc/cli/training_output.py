"""The progress and the results of trainings on the terminal."""

import itertools
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.text import Text

from paropt_hpc.cli import console
from paropt_hpc.train.step_metrics import Observer


@contextmanager
def progress(rank: int) -> Iterator[Observer | None]:
    """Show the progress of the block on rank 0: a bar on a terminal, else a line for each epoch."""
    if rank != 0 or not console.on_terminal(2):
        console.PROGRESS.setLevel(logging.INFO)
        yield None
        return
    bar = Progress(
        TextColumn("training"),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.fields[loss]}"),
        TimeRemainingColumn(),
        console=console.stderr(),
        transient=True,
    )
    with bar:
        task = bar.add_task("training", total=None, loss="")
        yield lambda step, total, loss: bar.update(
            task, completed=step, total=total, loss=f"loss {loss:.4f}"
        )


def losses(runs: Mapping[str, Sequence[Mapping[str, Any]]]) -> None:
    """Draw the losses of trainings against time; nothing without plotext."""
    try:
        from plotext import figure
    except ImportError:
        return
    out = console.stdout()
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
