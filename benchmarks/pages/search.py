"""What `minimize` adds to an evaluation."""

from harness.layout import hardware, table
from harness.results import read


def texts() -> dict[str, str]:
    """Return the time of an evaluation beside SciPy's, and that of a large generation."""
    result, rows = read("minimize"), []
    seconds = {(row["case"], row["candidate"]): row["median_s"] for row in result["rows"]}
    for case in dict.fromkeys(case for case, _ in seconds):
        ours, theirs = seconds[case, "minimize"], seconds[case, "SciPy"]
        rows.append(
            (case, f"{1e6 * ours:.0f} µs", f"{1e6 * theirs:.0f} µs", f"{ours / theirs:.2f}")
        )
    generation = f"{1e3 * result['generation_s']:.1f} ms"
    rows.append(("a generation for 1,024 ranks, 10 variables", generation, "", ""))
    heads = f"on {hardware(result)}", "`minimize`", "SciPy", "ratio"
    return {"minimize overhead": table(heads, rows)}
