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
        cells.setdefault((STEPS[row["step"]], row["side"]), []).append(cell)
    launchers = dict.fromkeys(f"`{row['launcher']}`" for row in result["rows"])
    lines = [(*case, *times) for case, times in cells.items()]
    return {
        "blas loop": wrapped(
            "Here a loop multiplies two matrices with two threads of OpenBLAS, and then takes a "
            f"step on {result['rows'][0]['entries'] // 10**6} million entries, on "
            f"{hardware(result)}. The cells are as above, for the whole loop. Only `paropt run` "
            "sets `OPENBLAS_THREAD_TIMEOUT`."
        ),
        "blas loop table": table(("step", "rows of a matrix", *launchers), lines),
    }
