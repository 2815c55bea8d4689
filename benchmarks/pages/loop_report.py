"""The report of an `Averager` beside planted faults."""

import textwrap

from harness.layout import hardware, span, wrapped
from harness.results import read

REPORT_WIDTH = 100


def sample() -> str:
    """Return a printed report, with its long lines broken so that the page shows all of them."""
    lines = read("readme_report")["report"].splitlines()
    broken = (textwrap.fill(line, REPORT_WIDTH, subsequent_indent="    ") for line in lines)
    return "\n".join(["```text", *broken, "```"])


def texts() -> dict[str, str]:
    """Return how often it is right, and how far its shares and predictions are off."""
    rows = (result := read("report"))["rows"]
    gains = span((row["gain_over_predicted"] for row in rows if row["case"] == "slow link"), ".2f")
    text = (
        f"On four test hosts that share {hardware(result)}, `report()` finds the planted cause in "
        f"{sum(row['right'] for row in rows)} of {len(rows)} cases. Its shares are at most "
        f"{max(row['points_off'] for row in rows):.1f} points off. On the slow link, its advice "
        f"saves {gains} times the predicted seconds."
    )
    return {"loop report": wrapped(text), "readme report": sample()}
