"""The speed of `Averager` on arrays as users hold them, alone and in a step of ResNet-18."""

from collections import defaultdict

from harness.layout import hardware, span, table, wrapped
from harness.results import read

SIZES = {10**5: "10⁵", 10**6: "10⁶", 10**7: "10⁷"}


def layouts() -> dict[str, str]:
    """Return the table of layouts, and the comparison of flat arrays with a release."""
    result, lines, flat = read("layouts"), defaultdict(dict), defaultdict(list)
    for row in result["rows"]:
        speedup, (method, _, form) = row["baseline_s"] / row["own_s"], row["case"].partition(", ")
        if form == "one flat array":
            flat[method].append(speedup)
        else:
            lines[row["case"], row["place"], row["baseline"]][row["entries"]] = f"{speedup:.2f}"
    rows = [(*line, *(cells.get(n, "") for n in SIZES)) for line, cells in lines.items()]
    ranges = ", ".join(f"{span(each, '.2f')} ({name})" for name, each in flat.items())
    return {
        "layouts": wrapped(
            "These are the speedups of `Averager` on 60 arrays with so many entries in all, on two "
            f"ranks and {hardware(result)}. Below 1 it loses. Top-k is `density=0.04, bits=2`. The "
            "4-bit mean is limited by its kernels here, which take longer than the link."
        ),
        "layouts table": table(("step", "link", "baseline", *SIZES.values()), rows),
        "flat arrays": wrapped(
            "On one flat array of 10⁴ to 10⁷ entries and one node, the speedups over "
            f"{result['rows'][-1]['baseline']} are {ranges}."
        ),
    }


def resnet() -> dict[str, str]:
    """Return the milliseconds of whole steps."""
    result, lines = read("resnet"), defaultdict(dict)
    for row in result["rows"]:
        lines[f"{row['gbits']} Gbit/s"][row["method"]] = f"{1e3 * row['step_s']:.0f}"
    rows = [(link, *cells.values()) for link, cells in lines.items()]
    return {
        "resnet": wrapped(
            "These are the milliseconds of a whole step in `channels_last`, on two test hosts that "
            f"share {hardware(result)}. Each has 16 images of 64 by 64 pixels. The columns after "
            "DDP are methods of `Averager`; one bit is in its warm-up."
        ),
        "resnet table": table(("link", *lines[rows[0][0]]), rows),
    }


def texts() -> dict[str, str]:
    """Return all texts."""
    return layouts() | resnet()
