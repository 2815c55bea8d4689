"""Time and memory to load a table."""

from harness.layout import hardware, wrapped
from harness.results import read

NAMES = {"numbers.csv": "numeric CSV", "mixed.csv": "mixed CSV", "numbers.parquet": "Parquet"}


def texts() -> dict[str, str]:
    """Return the text under each marker."""
    result = read("tables")
    cases = {text: result["cases"][name] for name, text in NAMES.items()}
    times = (f"{text} {c['load_s']:.1f} s ({c['library_s']:.1f})" for text, c in cases.items())
    share = max(max(c["peak_bytes"], c["held_bytes"]) / c["float32_bytes"] for c in cases.values())
    wide = ""
    if case := result["cases"].get("wide.csv"):
        wide = f" 100 rows by 20,000 columns take {case['load_s']:.1f} s ({case['library_s']:.1f})."
    return {
        "tables": wrapped(
            f"Loading {cases['Parquet']['file_bytes'] / 1e9:.1f} GB takes these times, "
            "with pyarrow's in parentheses: "
            f"{', '.join(times)}. The memory of {result['provenance']['ranks']} ranks "
            f"peaks at {share:.1f} times "
            f"the size of the data in float32, on {hardware(result)}.{wide}"
        )
    }
