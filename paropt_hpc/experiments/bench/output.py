"""The table, the chart and the JSON file of ``paropt bench``."""

import importlib
import json
import tempfile
from dataclasses import asdict
from pathlib import Path

from paropt_hpc.errors import ConfigError
from paropt_hpc.experiments.bench.run import Measured
from paropt_hpc.experiments.bench.timing import Row, grouped, time_text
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
    """Return machine, tables and notes as Markdown, aligned for a terminal."""
    sweeps = grouped((row for row in measured.rows if row.bus_bandwidth), lambda row: row.work)
    tables = [*map(_sweep_table, sweeps.values()), _kernel_table(measured)]
    return "\n\n".join([_title(measured), *tables, "\n".join(measured.notes)])


def _sweep_table(rows: list[Row]) -> str:
    """Return a line for each size, with time and bus bandwidth of each candidate."""
    names = grouped(rows, lambda row: row.candidate)
    lines = [[f"{rows[0].work}, bytes", *(head for name in names for head in (name, "bus GB/s"))]]
    for own in grouped(rows, lambda row: row.case).values():
        pairs = ((time_text(row.median_s), _rate((row.bus_bandwidth or 0) / 1e9)) for row in own)
        lines.append([f"{own[0].bytes:,}", *(cell for pair in pairs for cell in pair)])
    return _table(lines)


def _kernel_table(measured: Measured) -> str:
    """Return a line for each kernel, at its largest size."""
    compared = _compared([row for row in measured.rows if not row.bus_bandwidth])
    largest = {(own.work, own.candidate): (own, other, ratio) for own, other, ratio in compared}
    every = f"GB/s, all {measured.provenance['threads']}"
    lines = [["kernel", "MB", "GB/s, 1 thread", every, "GB/s, copy", "baseline", "speed-up"]]
    for own, other, ratio in largest.values():
        rates = own.bytes / 1e6, own.rate, own.threaded_rate or own.rate, own.copy_rate
        lines.append(
            [f"{own.work}: {_label(own)}", *map(_rate, rates), _label(other), f"{ratio:.2f}"]
        )
    return _table(lines)


def _rate(value: float | None) -> str:
    return "" if value is None else f"{value:.3g}" if value >= 0.1 else f"{value:.4f}"


def _table(lines: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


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
        importlib.import_module("matplotlib.figure")
    except ImportError:
        return False
    from paropt_hpc.experiments.bench.chart import chart

    title = f"{_title(measured)}\n{measured.warning}"
    figure = chart(measured.rows, title, measured.provenance["threads"])
    with replacing(path) as file:
        figure.savefig(file, dpi=100, format="png")
    return True
