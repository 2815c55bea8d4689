"""The speed of `Averager` on arrays as users hold them, alone and in a step of ResNet-18."""

from collections import defaultdict

from harness.layout import hardware, span, table, wrapped
from harness.results import read


def layouts() -> dict[str, str]:
    """Return the range over layouts, and the comparison of flat arrays with a release."""
    result, lines, flat = read("layouts"), defaultdict(list), defaultdict(list)
    for row in result["rows"]:
        speedup, (method, _, form) = row["baseline_s"] / row["own_s"], row["case"].partition(", ")
        if form == "one flat array":
            flat[method].append(speedup)
        else:
            lines[method, row["place"], row["baseline"]].append(speedup)
    rows = [(*line, span(each, ".2f")) for line, each in lines.items()]
    ranges = ", ".join(f"{span(each, '.2f')} ({name})" for name, each in flat.items())
    return {
        "layouts": wrapped(
            "These speedups of `Averager` cover 60 arrays with 10⁵ to 10⁷ entries in all, in "
            f"`channels_last`, in Fortran order and with `samples`, on {hardware(result)}."
        ),
        "layouts table": table(("step", "link", "baseline", "speedup"), rows),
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
