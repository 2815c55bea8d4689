"""The parts that the screen and the Markdown file of ``paropt bench`` share; pure."""

from paropt_hpc.bench.kernel_cases import CUPY_SELECTION
from paropt_hpc.bench.run import Measured
from paropt_hpc.bench.timing import Row

NO_ADVICE = "No advice is given from disturbed timings."


def title(measured: Measured) -> str:
    """Return the job and the machine in one line."""
    about = measured.provenance
    text = "{ranks} rank(s) on {nodes} node(s) with {cores} cores ({processor}), NumPy {numpy}"
    return text.format(**about) + (f", {about['mpi']}" if about["mpi"] else "")


def table(lines: list[list[str]], left: tuple[str, ...] = ()) -> str:
    """Return a table that is aligned to the right, except below the heads in `left`."""
    columns = []
    for head, *cells in zip(*lines, strict=True):
        width = max(map(len, [head, *cells]))
        align = str.ljust if head in left else str.rjust
        columns.append([align(cell, width) for cell in (head, align(":", width, "-"), *cells)])
    return "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))


def label(row: Row) -> str:
    """Return the name of a candidate for a reader; in the JSON file it is a key, and stays."""
    if row.candidate == CUPY_SELECTION:
        return f"{CUPY_SELECTION} (full sort)"
    bits = row.bits_per_index
    return row.candidate if bits is None else f"{row.candidate}, {bits:.3g} bits"


def rate(value: float | None) -> str:
    """Return about three digits, without an exponent."""
    if value is None:
        return ""
    if value >= 100:
        return f"{value:.0f}"
    return f"{value:#.3g}".rstrip(".") if value >= 0.1 else f"{value:.4f}"
