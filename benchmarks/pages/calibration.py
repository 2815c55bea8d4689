"""The figures of docs/calibration.md."""

import itertools

from harness.layout import span, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    runs = sorted(read("calibration")["rows"], key=lambda run: (run["problem"], run["budget"]))
    rows = []
    for key, group in itertools.groupby(runs, lambda r: (r["problem"], r["baseline"], r["budget"])):
        own = [*group]

        def of(name: str, spec: str = "d", own: list[dict] = own) -> str:
            values = [run[name] for run in own]
            return "not always" if None in values else span(values, spec)

        rows.append([
            key[0], f"`{key[1]}`, {key[2]:,}", of("baseline_misfit", ".3g"), of("baseline_needs"),
            of("needs"), of("misfit", ".3g"), of("evaluations"),
        ])  # fmt: skip
    heads = ["example", "baseline and its budget", "its final misfit", "its evaluations"]
    heads += ["evaluations of least squares", "misfit at its end", "evaluations in all"]
    seeds = len({run["seed"] for run in runs})
    return {
        "calibration": wrapped(
            "The baseline is the default algorithm for such a number. The table "
            "counts the evaluations until each side comes within 1 % of the baseline's final "
            "misfit. Its last two columns tell where least squares ends "
            f"(`bench_calibration.py`, ranges over {seeds} {'seed' if seeds == 1 else 'seeds'})."
        ),
        "calibration table": table(heads, rows),
    }
