"""What ``paropt bench`` prints; pure."""

from paropt_hpc.bench import method_tables, sparse_kernels
from paropt_hpc.bench.collective_selection import size_text
from paropt_hpc.bench.methods_on_gpu import AVERAGER_PREFIX
from paropt_hpc.bench.run import CHECKED, ONE_RANK, Measured
from paropt_hpc.bench.tables import NO_ADVICE, label, rate, table, title
from paropt_hpc.bench.timing import Row, compared, grouped

_ALLREDUCES = {
    "all-reduce": "All-reduce of float32",
    "GPU all-reduce": "All-reduce of float32 on GPUs, beside MPI on the host",
}
_SIDES = {"auto": "ours", "ring": "ring", "MPI": "MPI"}  # the candidates, with their columns
_MAIN_KERNELS = ("Top-k", sparse_kernels.WORK, "encode indices", "decode indices")


def summary_of(measured: Measured) -> str:
    """Return the all-reduce by size, the main kernels, and a line for each other collective."""
    sweeps = grouped((row for row in measured.rows if row.is_collective), lambda row: row.work)
    methods = [row for row in measured.rows if row.is_method]
    kernels = [row for row in measured.rows if row.is_kernel]
    if sweeps or methods:  # without them there is room for all kernels
        kernels = [row for row in kernels if row.work.removeprefix("GPU ") in _MAIN_KERNELS]
    parts = [title(measured)]
    parts += [_allreduce_table(sweeps.pop(work)) for work in _ALLREDUCES if work in sweeps]
    if kernels:
        parts.append(_kernel_table(kernels))
    if others := [rows for work, rows in sweeps.items() if not work.startswith(AVERAGER_PREFIX)]:
        parts.append(_collective_table(others))
    if on_gpus := [row for row in measured.rows if row.case.startswith(AVERAGER_PREFIX)]:
        parts.append(_gpu_table(on_gpus))
    if any(row.is_gpu_method for row in measured.rows):
        parts.append(method_tables.on_gpus(measured, all_sizes=False))
    if methods:
        parts.append(method_tables.summary(measured))
    return "\n\n".join([*parts, "\n".join(_remarks(measured))])


def _allreduce_table(rows: list[Row]) -> str:
    heads = (head for side in _SIDES.values() for head in (f"{side}, us", "GB/s"))
    lines = [["size", *heads, "speedup"]]
    for own in grouped(rows, lambda row: row.case).values():
        sides = {row.candidate: row for row in own}
        cells = (cell for name in _SIDES for cell in _time_and_bandwidth(sides[name]))
        speedup = sides["MPI"].median_s / sides["auto"].median_s
        lines.append([size_text(own[0].bytes), *cells, f"{speedup:.2f}"])
    heading = f'{_ALLREDUCES[rows[0].work]}: time and bus bandwidth; ours is algorithm="auto"'
    return f"{heading}\n{table(lines)}"


def _kernel_table(rows: list[Row]) -> str:
    largest = {(one[0].work, one[0].candidate): one for one in compared(rows)}
    lines = [["kernel", "MB", "GB/s", "copy", "baseline", "GB/s", "speedup"]]
    for own, other, speedup in largest.values():
        ours = f"{own.work}: {label(own)}", *map(rate, (own.bytes / 1e6, own.rate, own.copy_rate))
        lines.append([*ours, label(other), rate(other.rate), f"{speedup:.2f}"])
    heading = "Kernels at their largest size, with one thread, beside the GB/s of a copy"
    return f"{heading}\n{table(lines, left=('kernel', 'baseline'))}"


def _collective_table(sweeps: list[list[Row]]) -> str:
    lines = [["collective", "size", "ours, us", "GB/s", "mpi4py, us", "speedup", "lowest", "at"]]
    for rows in sweeps:
        by_size = {one[0].bytes: one for one in compared(rows)}  # the default comes last
        own, other, speedup = by_size[max(by_size)]
        worst, _, lowest = min(by_size.values(), key=lambda one: one[2])
        times = *_time_and_bandwidth(own), _microseconds(other)
        speedups = f"{speedup:.2f}", f"{lowest:.2f}", size_text(worst.bytes)
        lines.append([own.work, size_text(own.bytes), *times, *speedups])
    heading = "Collectives at their largest size, and their lowest speedup at any size"
    return f"{heading}\n{table(lines, left=('collective',))}"


def _gpu_table(rows: list[Row]) -> str:
    """Return the milliseconds of each method at its largest size, by each route."""
    names = [*grouped(rows, lambda row: row.candidate)]
    lines = [["Averager on GPUs, ms", "size", *names]]
    for work, own in grouped(rows, lambda row: row.work).items():
        times = {row.candidate: f"{1e3 * row.median_s:,.3f}" for row in own}  # the last size's
        cells = (times.get(name, "") for name in names)
        lines.append([work.removeprefix(AVERAGER_PREFIX), size_text(own[-1].bytes), *cells])
    return table(lines, left=(lines[0][0],))


def _time_and_bandwidth(row: Row) -> tuple[str, str]:
    return _microseconds(row), rate(row.bus_rate if row.bytes else None)


def _microseconds(row: Row) -> str:
    return f"{1e6 * row.median_s:,.1f}"


def _is_printed(note: str) -> bool:
    return " skipped" in note or note == ONE_RANK or note.startswith("The methods ")


def _remarks(measured: Measured) -> list[str]:
    lines = [CHECKED]
    if rounded := [row for row in measured.rows if row.error is not None]:
        error = max(row.error or 0 for row in rounded)
        exact = "; one node adds exactly" * (measured.provenance["nodes"] == 1)
        lines.append(f"The largest error with {rounded[0].candidate} was {error:.1e}{exact}.")
    lines += [note for note in measured.notes if _is_printed(note)]
    if measured.warning:
        lines += [measured.warning, NO_ADVICE]
    elif measured.losses:
        lines.append(f"The MPI library is repeatably faster in {len(measured.losses)} case(s).")
    remedies = ", remedies" * bool(measured.losses and not measured.warning)
    return [*lines, f"bench.md has all calls and sizes{remedies} and the notes."]
