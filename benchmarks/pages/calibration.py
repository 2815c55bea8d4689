"""Least squares against black-box search, and on the NIST problems."""

import itertools
from statistics import median

from harness.layout import span, table, wrapped
from harness.results import read


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    runs = sorted(read("calibration")["rows"], key=lambda run: (run["problem"], run["budget"]))
    sentences = []
    for key, group in itertools.groupby(runs, lambda r: (r["problem"], r["baseline"], r["budget"])):
        own = [*group]

        def of(name: str, own: list[dict] = own) -> str:
            values = [run[name] for run in own]
            return "more than its budget" if None in values else span(values, "d")

        sentences.append(
            f"Least squares fits `examples/{key[0]}` in {of('needs')} evaluations, and `{key[1]}` "
            f"in {of('baseline_needs')}, over {len(own)} seeds. The target is 1% above the misfit "
            f"that the latter reaches in {key[2]:,}."
        )
    return {"calibration": wrapped(" ".join(sentences)), "nist table": _nist()}


def _nist() -> str:
    result, rows = read("nist"), []
    for printed in dict.fromkeys(run["printed"] for run in result["rows"]):
        for side, name in (("paropt", "this package"), ("scipy", f"SciPy {result['scipy']}")):
            fits = [run[side] for run in result["rows"] if run["printed"] == printed]
            rows.append([
                printed, name,
                sum(fit["digits"] >= 4 for fit in fits),
                sum(fit["distance"] <= 1 for fit in fits),
                sum(fit["error_digits"] >= 2 for fit in fits),
                sum(fit["success"] and fit["distance"] > 1 for fit in fits),
                sum(not fit["success"] and fit["distance"] <= 1 for fit in fits),
                f"{median(fit['evaluations'] for fit in fits):g}",
            ])  # fmt: skip
    heads = ["printed digits", "solver", "parameters to 4 digits", "correct"]
    heads += ["standard errors to 2 digits", "false successes", "false failures"]
    return table([*heads, "median evaluations"], rows)
