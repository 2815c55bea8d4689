"""A second thread in a loop of matrix products and steps."""

from harness.layout import hardware, table, wrapped
from harness.results import read
from pages.step_threads import STEPS


def texts() -> dict[str, str]:
    """Return the caption and the table."""
    result = read("blas_loop")
    cells: dict[tuple[str, int], list[str]] = {}
    for row in result["rows"]:
        cell = f"{1e3 * row['one_s']:.1f} ms; {row['one_s'] / row['two_s']:.2f}"
        cells.setdefault((STEPS[row["step"]].label, row["side"]), []).append(cell)
    launchers = dict.fromkeys(f"`{row['launcher']}`" for row in result["rows"])
    lines = [(*case, *times) for case, times in cells.items()]
    return {
        "blas loop": wrapped(
            "Each cell has the time of a whole loop with one thread of ours, and the speedup by a "
            "second one. The loop writes its input, multiplies two square matrices with two "
            f"threads of OpenBLAS, and takes a step on {result['rows'][0]['entries'] // 10**6} "
            f"million entries. It runs on {hardware(result)}, with played-back messages. The "
            "columns differ in `OPENBLAS_THREAD_TIMEOUT`, which only `paropt run` sets."
        ),
        "blas loop table": table(("step", "rows of a matrix", *launchers), lines),
    }
