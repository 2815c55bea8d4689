"""Least squares against black-box search, and on the NIST problems."""

import itertools
from statistics import median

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
    heads += ["least-squares evaluations", "final misfit", "total evaluations"]
    seeds = len({run["seed"] for run in runs})
    return {
        "calibration": wrapped(
            "The baseline is the default black-box algorithm, which sees only the total misfit. "
            "The table counts the evaluations that each method needs to come within 1% of the "
            "baseline's final misfit. The last two columns show where least squares stops "
            f"(`bench_calibration.py`, ranges over {seeds} {'seed' if seeds == 1 else 'seeds'})."
        ),
        "calibration table": table(heads, rows),
        "nist table": _nist(),
    }


def _nist() -> str:
    result, rows = read("nist"), []
    for printed in dict.fromkeys(run["printed"] for run in result["rows"]):
        for side, name in (("paropt", "this package"), ("scipy", f"SciPy {result['scipy']}")):
            fits = [run[side] for run in result["rows"] if run["printed"] == printed]
            rows.append([
                printed, name, len(fits),
                sum(fit["digits"] >= 4 for fit in fits),
                sum(fit["distance"] <= 1 for fit in fits),
                sum(fit["error_digits"] >= 2 for fit in fits),
                sum(fit["success"] and fit["distance"] > 1 for fit in fits),
                sum(not fit["success"] and fit["distance"] <= 1 for fit in fits),
                f"{median(fit['evaluations'] for fit in fits):g}",
            ])  # fmt: skip
    heads = ["printed digits", "solver", "fits", "values to 4 digits", "correct"]
    heads += ["errors to 2 digits", "false successes", "false failures"]
    return table([*heads, "median evaluations"], rows)
