"""The table, the chart and the JSON file of ``paropt bench``."""

import json
import tempfile
import textwrap
from dataclasses import asdict
from pathlib import Path

from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.bench.run import Measured
from paropt_hpc.experiments.bench.timing import Row, time_text
from paropt_hpc.runs import replacing, write_atomically

__all__ = ["prepare", "save", "text_of"]

_TABLE, _JSON, _CHART = "bench.md", "bench.json", "bench.png"


def prepare(folder: Path) -> None:
    """Create the folder; raise `ConfigError` if it is not writable or has earlier results."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        raise ConfigError(
            f"cannot write into {folder}: {error.strerror}; name another folder with --dir"
        ) from None
    for name in (_TABLE, _JSON, _CHART):
        if (folder / name).exists():
            raise ConfigError(f"{folder / name} exists; name another folder with --dir")


def save(measured: Measured, folder: Path) -> bool:
    """Write all files; return whether there is a chart, which needs matplotlib."""
    ratios = [
        {"case": own.case, "ours": own.candidate, "best_baseline": other.candidate, "ratio": ratio}
        for own, other, ratio in _compared(measured.rows)
    ]
    result = asdict(measured) | {"ratios": ratios}
    write_atomically(folder / _JSON, json.dumps(result, indent=1) + "\n")
    write_atomically(folder / _TABLE, text_of(measured) + "\n")
    return _draw(measured, folder / _CHART)


def text_of(measured: Measured) -> str:
    """Return machine, table and notes as Markdown, aligned for a terminal."""
    lines = [["work", "ours", "time", "baseline", "speed-up"]]
    for own, other, ratio in _compared(measured.rows):
        lines.append(
            [own.case, _label(own), time_text(own.median_s), _label(other), f"{ratio:.2f}"]
        )
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    table = [f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines]
    return "\n".join([_title(measured), "", *table, "", *measured.notes])


def _compared(rows: list[Row]) -> list[tuple[Row, Row, float]]:
    """Return each row of ours, the best baseline of its case, and how many times as fast we are."""
    best = {row.case: row for row in sorted(rows, key=lambda row: -row.median_s) if row.baseline}
    ours = (row for row in rows if not row.baseline)
    return [(row, best[row.case], best[row.case].median_s / row.median_s) for row in ours]


def _label(row: Row) -> str:
    bits = row.bits_per_index
    return row.candidate if bits is None else f"{row.candidate}, {bits:.3g} bits"


def _title(measured: Measured) -> str:
    about = measured.provenance
    text = "{ranks} rank(s) on {nodes} node(s) with {cores} cores ({processor}), NumPy {numpy}"
    return text.format(**about) + (f", {about['mpi']}" if about["mpi"] else "")


def _draw(measured: Measured, path: Path) -> bool:
    try:
        from matplotlib.figure import Figure
        from matplotlib.ticker import LogLocator
    except ImportError:
        return False
    rows, _, ratios = zip(*_compared(measured.rows), strict=True)
    figure = Figure(figsize=(9, 1.2 + 0.25 * len(rows)), layout="constrained")
    axis = figure.add_subplot(xscale="log", xlabel="times as fast as the baseline")
    names = [f"{row.case}: {row.candidate}" for row in rows]
    colors = ["tab:red" if ratio < 1 else "tab:blue" for ratio in ratios]
    bars = axis.barh(names, [ratio - 1 for ratio in ratios], left=1, color=colors)
    axis.bar_label(bars, [f"{ratio:.2f}" for ratio in ratios], padding=3)
    axis.axvline(1, color="gray")
    axis.set(xlim=(min(1, *ratios) / 2, max(1, *ratios) * 2.5), ylim=(len(rows), -1))
    axis.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axis.xaxis.set_major_formatter("{x:g}")
    axis.minorticks_off()
    figure.suptitle(textwrap.fill(_title(measured), 90))
    with replacing(path) as file:
        figure.savefig(file, dpi=120, format="png")
    return True
