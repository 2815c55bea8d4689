"""The speed of `Averager` on arrays as users hold them, alone and in a step of ResNet-18."""

from collections import defaultdict

from harness.layout import hardware, span, table, wrapped
from harness.results import read


def layouts() -> dict[str, str]:
    """Return the range over layouts."""
    result, lines = read("layouts"), defaultdict(list)
    for row in result["rows"]:
        method = row["case"].partition(", ")[0]
        lines[method, row["place"], row["baseline"]].append(row["baseline_s"] / row["own_s"])
    rows = [(*line, span(each, ".2f")) for line, each in lines.items()]
    return {
        "layouts": wrapped(
            "These speedups of `Averager` cover 60 arrays with 10⁵ to 10⁷ entries in all, in "
            f"`channels_last`, in Fortran order and with `samples`, on {hardware(result)}. "
            "Top-k is the method at its lowest density."
        ),
        "layouts table": table(("step", "link", "baseline", "speedup"), rows),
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
            "DDP use an `Averager`: without options, with each method, and with `bits=1`. Top-k "
            "has its lowest density, and one bit is in its warm-up."
        ),
        "resnet table": table(("link", *lines[rows[0][0]]), rows),
    }


def texts() -> dict[str, str]:
    """Return all texts."""
    return layouts() | resnet()
